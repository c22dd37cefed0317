# These texts are no longer held out: they are part of development.yaml. New ones are to replace them.
# Routes are those of labelled.yaml. Each request has four wordings, as four people might write it.
# MIT, like the rest.

requests:
  billing:
    - ["why is there an extra fee of five dollars on my bill", "My bill has an additional five dollar charge, what is it for", "explain the extra five dollars on this bill", "I see a five dollar fee on the bill that I do not recognise"]
    - ["can I pay by bank transfer instead of card", "Is it possible to use a bank transfer rather than my card", "I'd rather pay via bank transfer, not by card", "do you accept payment by bank transfer instead of cards"]
  accounts:
    - ["the confirmation link in the email has expired", "my email confirmation link doesn't work any more, it expired", "The link to confirm my account is expired", "I clicked the confirmation link too late, it has expired"]
    - ["how do I turn on two factor sign in", "Please explain how to enable two factor login", "where can I switch on two factor sign in for my account", "I want to activate two factor authentication for signing in"]
  shipping:
    - ["half of my order is missing from the box", "The box came but half the order was not in it", "only half of what I ordered was delivered", "my delivery was incomplete, half of the order is missing"]
    - ["can the courier leave the parcel with a neighbour", "Please let the courier hand the parcel to my neighbour", "I am away, leave my parcel with the neighbours", "is it possible to deliver the package to a neighbour"]
  returns:
    - ["you sent me the blue one but I ordered green", "I ordered green and got blue", "The colour is wrong, I asked for green and received the blue one", "my item came in blue instead of green"]
    - ["when will I hear that my return has reached you", "Has the item I returned arrived at your warehouse", "did you receive the return I sent last week", "I sent the goods back last week, have they arrived"]
  translation:
    - ["please put this letter into Italian", "I need an Italian translation of this letter", "translate the letter below to Italian", "Could you give me this letter in Italian"]
    - ["is the wording of the Polish menu natural", "Does our Polish menu sound natural to a native speaker", "check that the Polish translation of the menu reads naturally", "someone who speaks Polish should check the menu text"]
  summaries:
    - ["what was decided in the call this morning", "Give me the decisions from this morning's call", "list what we decided on the call this morning", "I missed the morning call, what were the decisions"]
    - ["condense this chapter into a paragraph", "Summarise the chapter in one paragraph", "one paragraph that sums up this chapter, please", "make a single paragraph out of this whole chapter"]
  code-review:
    - ["does my change follow our naming conventions", "Check if this change sticks to our naming conventions", "are the names in this diff according to our conventions", "please check the naming in my patch"]
    - ["split this huge function into smaller ones", "This function is far too long, break it up", "please refactor the giant function into smaller pieces", "the function is huge, can it be divided into several"]
  debugging:
    - ["the app closes by itself when I press save", "When I hit save the application crashes", "pressing the save button makes the app quit", "it crashes every time I try to save"]
    - ["memory grows until the process is killed", "The process eats more and more memory until it gets killed", "find the memory leak that kills our process", "our process is killed because its memory keeps growing"]
  testing:
    - ["mock the payment gateway in our tests", "Our tests need a fake payment gateway", "please replace the payment gateway by a mock in the tests", "how can we test without calling the real payment gateway"]
    - ["the tests take twenty minutes, speed them up", "Make the test suite faster, it runs for twenty minutes", "a test run lasts twenty minutes, that is too slow", "twenty minutes for the tests is too much, make them quicker"]
  deployment:
    - ["the container restarts again and again after the rollout", "Since the rollout the container keeps restarting", "after deploying, our container is in a restart loop", "why does the new container restart all the time"]
    - ["which version is running in production right now", "What version do we have in production at the moment", "tell me the version that is live in production", "is version nine live in production yet"]
  database:
    - ["find duplicate rows in the customers table", "Are there any duplicates in the customers table", "show me customers that are stored twice in the table", "list all duplicated rows of the table of customers"]
    - ["the database has too many open connections", "We run out of database connections", "too many connections to the database are open", "the connection limit of our database is reached"]
  security:
    - ["rotate the password of the build server", "The build server needs a new password", "please change the credentials of our build server", "replace the build server's password with a fresh one"]
    - ["is this attachment dangerous to open", "Can I open this attachment safely", "check whether the attachment contains a virus", "I got a strange attachment, is it malware"]
  monitoring:
    - ["why did the pager go off at three in the morning", "What caused the alert at three in the morning", "the pager rang at 3 am, find out why", "explain the alarm that woke me at three at night"]
    - ["how much memory is left on the file server", "Show me the free memory of the file server", "is the file server running out of memory", "what is the memory usage of our file server"]
  research:
    - ["which studies compare tea with coffee", "Find papers that compare coffee and tea", "look for research comparing tea and coffee", "what has been published on tea versus coffee"]
    - ["did Napoleon really say this sentence", "Is this quotation really by Napoleon", "verify that the quote comes from Napoleon", "who said this first, was it Napoleon"]
  analysis:
    - ["what is the average order value per country", "Compute the mean order value for each country", "average value of orders by country, please", "how much do customers of each country spend per order"]
    - ["is the drop in visits in June just noise", "Was the decline of visits in June significant", "we had fewer visits in June, is that within the normal range", "tell me if June's fall in visits is statistically meaningful"]
  charts:
    - ["use a logarithmic scale on the vertical axis", "The vertical axis should be logarithmic", "make the y axis logarithmic", "can the plot have a log scale vertically"]
    - ["draw a map coloured by sales per region", "I need a map that shows the sales of each region in colour", "colour the regions of a map by their sales", "show sales by region on a coloured map"]
  calendar:
    - ["push the weekly meeting back by one hour", "Move our weekly meeting one hour later", "please make the weekly meeting start an hour later", "the weekly should be an hour later"]
    - ["am I free next Tuesday at noon", "Do I have anything next Tuesday at noon", "is next Tuesday at twelve still free in my calendar", "check my calendar for Tuesday noon next week"]
  letters:
    - ["thank the guests for coming to our opening", "Write a thank you note to the guests of our opening", "a note of thanks to everybody who came to the opening", "please write to the guests and thank them for coming to the opening"]
    - ["remind the tenant politely that the rent is late", "Write a friendly reminder to the tenant about the overdue rent", "the rent is overdue, send the tenant a polite reminder", "a polite letter to our tenant that the rent has not come"]
  legal:
    - ["are we allowed to record customer calls", "May we legally record calls with customers", "is it lawful to record the phone calls of our customers", "does the law permit recording customer calls"]
    - ["add a clause about late payment to the contract", "The contract needs a clause on late payments", "draft a late payment clause for this contract", "please put something about paying late into the contract"]
  hiring:
    - ["invite the three best applicants to an interview", "Please ask the top three applicants in for an interview", "the best three candidates should be invited to interviews", "set up interviews with the three strongest candidates"]
    - ["does this candidate have experience with children", "Has the candidate worked with children before", "check the CV for experience with children", "find out from her CV if she has ever worked with children"]
  travel:
    - ["reserve two seats on the night train to Vienna", "Book two seats on the Vienna night train", "I need two places on the night train to Vienna", "two tickets for the sleeper to Vienna, please"]
    - ["what is the cheapest way to get to Porto in May", "How do I get to Porto cheaply in May", "find the cheapest trip to Porto in May", "I want to travel to Porto in May for as little as possible"]
  procurement:
    - ["we are running out of coffee beans, order more", "Order more coffee beans, we have hardly any left", "please buy coffee beans, we are almost out", "the coffee beans are nearly gone, get some"]
    - ["get three quotes for new laptops", "Ask three suppliers for an offer on new laptops", "I want three offers for the new laptops", "collect quotes from three vendors for laptops"]
  manuals:
    - ["document the command line options of the tool", "The command line options of the tool need documentation", "write documentation for the options of our command line tool", "please describe every option of the tool in the docs"]
    - ["there is a mistake in chapter two of the manual", "Chapter two of the manual contains an error", "correct the error in the second chapter of the handbook", "I found something wrong in chapter two of the manual"]
  moderation:
    - ["delete all posts of this spammer", "Remove everything that this spammer has posted", "please take down all the posts by that spammer", "this spammer's posts must go, all of them"]
    - ["I was insulted in the comments, do something", "Somebody insulted me in a comment, please act", "a user called me names in the comments", "what can you do about insults against me in the comments"]
  transcripts:
    - ["write out what is said in this interview tape", "Transcribe the tape of this interview", "I need the interview tape in writing", "please type up the interview on this tape"]
    - ["the subtitles are two seconds late", "Subtitles lag two seconds behind the video", "shift the subtitles by two seconds, they come too late", "the captions appear two seconds after the speech"]

hard:
  billing: ["my bank shows that you took the amount again"]
  accounts: ["it says that I do not exist when I try to come in"]
  shipping: ["the van drove past my house and did not stop"]
  returns: ["the zip of the jacket broke after a day"]
  translation: ["my aunt in Lyon should be able to read this"]
  summaries: ["tell me the gist of it before the meeting starts"]
  code-review: ["would anybody else understand these lines in a year"]
  debugging: ["on Windows the button does nothing at all"]
  testing: ["how do we know that nothing else broke"]
  deployment: ["put the fix live before the customers wake up"]
  database: ["the report waits forever for the orders of 2019"]
  security: ["my laptop with customer files was stolen"]
  monitoring: ["customers say that the site was slow at lunchtime"]
  research: ["do whales really sing to each other"]
  analysis: ["who are our most loyal buyers and what have they in common"]
  charts: ["I would like to see how it went up and down over the year"]
  calendar: ["when could all four of us talk for an hour"]
  letters: ["say no to him without making him angry"]
  legal: ["the builder did not finish, what are our rights"]
  hiring: ["we need another pair of hands in the kitchen"]
  travel: ["how do I get from the airport to the old town"]
  procurement: ["the chairs in the meeting room are falling apart"]
  manuals: ["new people never find the button for exports"]
  moderation: ["somebody pretends to be our chairwoman in the forum"]
  transcripts: ["the minister speaks too fast, I want to read along"]

unmatched:
  - my tooth hurts when I drink something cold
  - how long should I boil an egg
  - what a lovely sunset
  - the dog next door never stops barking
  - recommend me a novel for the holidays
  - how do I knit a scarf
  - tell me how to grow tomatoes on a balcony
  - who wrote this symphony
  - I cannot fall asleep
  - is a tomato a fruit
  - my bicycle has a flat tyre
  - hello, are you there
