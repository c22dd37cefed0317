# Texts with their expected routes, for tuning embedders, thresholds and caches; see
# labelled_texts.py. Written for coordq. No text is a phrase of its route. MIT, like the rest.
#
# routes:    the phrases of each route
# requests:  texts by route; an inner list is one request in several wordings
# hard:      texts whose words suggest another route
# unmatched: texts that belong to no route

routes:
  billing:
    - invoices, payments and charges on a customer's bill
    - a customer was charged twice or the wrong amount
    - refund money that was taken by mistake
    - change the payment method or credit card of a subscription
  accounts:
    - help users sign in to their account
    - reset a forgotten password
    - change the email address or name of a user profile
    - unlock or close a user account
  shipping:
    - where is my parcel, track a delivery
    - orders that arrive late or never
    - change the delivery address of an order
    - costs and times of shipping to another country
  returns:
    - send back an item that was bought
    - exchange a product for another size or colour
    - an article arrived broken or damaged
    - return labels and the period for returns
  translation:
    - translate text from one language into another
    - German, French, Spanish and Japanese versions of a text
    - check whether a translation is faithful to the original
    - localise the words of a user interface
  summaries:
    - summarise a long document in a few sentences
    - key points of a report or article
    - shorten a text and keep what matters
    - minutes and action items from the notes of a meeting
  code-review:
    - review a pull request before it is merged
    - comments on the style and design of source code
    - is this patch correct and readable
    - refactor code that is hard to maintain
  debugging:
    - find the cause of a crash or exception
    - read a stack trace and explain the bug
    - reproduce and fix a bug in a program
    - the program hangs or gives wrong output
  testing:
    - write unit tests for a function
    - raise the coverage of the test suite
    - find out why a test is flaky
    - make fixtures and test data
  deployment:
    - deploy a new version to production
    - roll back a release that went wrong
    - build pipelines and continuous integration
    - container images, Kubernetes and staging environments
  database:
    - write or speed up an SQL query
    - add a column or an index to a table
    - migrate a database schema
    - back up and restore database tables
  security:
    - look for vulnerabilities in software
    - a secret key or credential was leaked
    - suspicious logins and attacks from outside
    - check dependencies for known security holes
  monitoring:
    - alerts about servers and their health
    - latency, error rates and uptime of a service
    - dashboards of metrics and logs
    - disk space, memory and CPU of machines
  research:
    - search the web for sources about a topic
    - what do published papers say about a question
    - gather facts and compare what others wrote
    - check whether a claim is true, with citations
  analysis:
    - find trends and outliers in a data set
    - compute averages, correlations and other statistics
    - compare the numbers of this quarter with the last
    - forecast sales from past figures
  charts:
    - draw a chart or graph from numbers
    - bar, line and pie plots for a presentation
    - change the axes, colours or legend of a figure
    - visualise a table of values
  calendar:
    - schedule a meeting with several people
    - find a free slot in the calendar
    - move or cancel an appointment
    - remind someone of an event
  letters:
    - draft an email to a customer or colleague
    - write a polite reply to a message
    - improve the tone of a letter
    - an announcement or newsletter to many readers
  legal:
    - review a contract or its clauses
    - terms of service and privacy policy
    - licences, copyright and trademarks
    - what the law or a regulation demands of us
  hiring:
    - screen the CVs of candidates for a job
    - write a job advertisement
    - questions for a job interview
    - compare applicants and invite the best
  travel:
    - book flights, trains and hotels
    - plan the route of a business trip
    - visas and documents needed for a journey
    - change or cancel a booking of a trip
  procurement:
    - buy supplies and equipment for the office
    - compare offers of suppliers
    - place a purchase order with a vendor
    - negotiate prices and delivery terms with suppliers
  manuals:
    - write documentation and how-to guides
    - explain to users how a feature works, step by step
    - keep the reference of an API up to date
    - a tutorial for beginners
  moderation:
    - remove spam and abusive comments
    - decide whether a post breaks the rules of the community
    - block or warn users who insult others
    - detect hate speech and harassment
  transcripts:
    - turn a recording into text
    - transcribe an interview or a podcast
    - subtitles and captions for a video
    - who said what in an audio file

requests:
  billing:
    - ["I was charged twice for my subscription this month", "My subscription was charged two times this month", "this month you billed my subscription twice", "There is a double charge for the subscription this month"]
    - ["please refund the amount that you took by mistake", "I want my money back, the amount was taken by mistake", "You took money by mistake, please refund it"]
    - ["how do I pay with a different credit card", "I want to pay with another credit card", "how can I change the credit card I pay with"]
    - ["the invoice for March shows the wrong total", "The total on the March invoice is wrong", "wrong total on our invoice for March"]
  accounts:
    - ["I forgot my password and cannot sign in", "cannot sign in, I have forgotten my password", "I can't sign in because I forgot the password"]
    - ["my account is locked after too many attempts", "Too many attempts, and now my account is locked", "The account was locked after too many login attempts"]
    - ["change the email address of my profile", "I would like to change my profile's email address", "how can I change the email address in my profile"]
    - ["please close my account and delete my data", "close my account and delete all my data", "I want my account closed and my data deleted"]
  shipping:
    - ["where is my parcel, it should have come on Monday", "My parcel should have come on Monday, where is it", "the parcel that was due on Monday has not come, where is it"]
    - ["can you deliver my order to another address", "Please deliver the order to a different address", "deliver my order to another address, please"]
    - ["how long does shipping to Norway take", "How many days does shipping to Norway take", "how much time does it take to ship to Norway"]
    - ["the tracking number says nothing for a week", "for a week the tracking number has said nothing", "My tracking number has shown nothing for a week"]
  returns:
    - ["the lamp arrived broken, what shall I do", "My lamp arrived broken, what can I do", "what shall I do, the lamp that arrived is broken"]
    - ["I want to exchange the shoes for a larger size", "can I exchange these shoes for a larger size", "exchange my shoes for a larger size"]
    - ["how many days do I have to send something back", "Within how many days may I send something back", "how many days are there to send an item back"]
    - ["I need a return label for the jacket", "please give me a return label for the jacket", "Could I have a return label for a jacket"]
  translation:
    - ["translate this paragraph into German", "please translate the following paragraph into German", "I need this paragraph translated into German"]
    - ["what does this Japanese sentence mean in English", "What is the meaning in English of this Japanese sentence", "in English, what does the Japanese sentence mean"]
    - ["we need the buttons of the app in Spanish", "the app's buttons are needed in Spanish", "We need Spanish buttons for the app"]
    - ["is the French version faithful to the original", "Check if the French version is faithful to the original", "does the French version stay faithful to the original"]
  summaries:
    - ["summarise this report in five sentences", "please summarise the report in five sentences", "Give me a summary of this report in five sentences"]
    - ["what are the key points of the article", "List the key points of this article", "tell me the key points of the article"]
    - ["this text is too long, shorten it to one page", "Shorten this text to one page, it is too long", "please shorten the text to one page"]
    - ["write the minutes from my notes of the meeting", "from my meeting notes write the minutes", "Please write minutes from the notes I took in the meeting"]
  code-review:
    - ["please review my pull request before I merge it", "Before I merge it, review my pull request", "can you review the pull request before I merge"]
    - ["is this function easy to read and maintain", "Is the function easy to maintain and to read", "tell me whether this function is easy to read and maintain"]
    - ["look at the patch and comment on its design", "Comment on the design of the patch", "please look at this patch and comment on the design"]
    - ["refactor this class, it does too many things", "This class does too many things, refactor it", "please refactor the class because it does too many things"]
  debugging:
    - ["the program crashes with a segmentation fault", "My program crashes with a segmentation fault", "a segmentation fault crashes the program"]
    - ["what does this stack trace tell us", "Please explain this stack trace", "explain what the stack trace tells us"]
    - ["why does the loop never end", "the loop never ends, why", "Why is it that this loop never ends"]
    - ["the parser gives wrong output for empty input", "for empty input the parser gives wrong output", "Wrong output of the parser when the input is empty"]
  testing:
    - ["write unit tests for the date parser", "please write unit tests for our date parser", "The date parser needs unit tests, write them"]
    - ["this test fails one time in ten", "one time in ten this test fails", "The test fails about one time in ten"]
    - ["we need test data with a thousand users", "make test data with a thousand users", "Please make us test data with a thousand users"]
    - ["which branches are not covered by the test suite", "Show the branches that the test suite does not cover", "what branches does our test suite not cover"]
  deployment:
    - ["deploy version two to production tonight", "tonight deploy version two to production", "Please deploy version two to production tonight"]
    - ["roll back the last release", "please roll the last release back", "The last release must be rolled back"]
    - ["the build pipeline is stuck at the image step", "build pipeline stuck at the image step", "At the image step our build pipeline is stuck"]
    - ["set up a staging environment like production", "Set up staging so that it is like production", "we need a staging environment set up like production"]
  database:
    - ["this SQL query takes a minute, make it faster", "make this SQL query faster, it takes a minute", "The SQL query takes a minute, please make it faster"]
    - ["add a column for the phone number to the customers table", "The customers table needs a column for the phone number", "please add a phone number column to the customers table"]
    - ["restore yesterday's backup of the orders table", "the orders table must be restored from yesterday's backup", "Restore the orders table from the backup of yesterday"]
    - ["write the migration for the new schema", "Please write a migration for the new schema", "a migration for the new schema has to be written"]
  security:
    - ["somebody pushed an API key to the public repository", "An API key was pushed to the public repository", "an API key was pushed by somebody to our public repository"]
    - ["are our dependencies affected by known vulnerabilities", "Check if known vulnerabilities affect our dependencies", "do known vulnerabilities affect our dependencies"]
    - ["there are hundreds of failed logins from one address", "Hundreds of failed logins come from one address", "from one address there were hundreds of failed logins"]
    - ["can an attacker inject SQL through this form", "Is it possible for an attacker to inject SQL through this form", "could an attacker inject SQL through the form"]
  monitoring:
    - ["alert me when the disk is nearly full", "send me an alert when the disk is nearly full", "When the disk is nearly full, alert me"]
    - ["what was the error rate of the gateway last night", "show me last night's error rate of the gateway", "The error rate of the gateway last night, please"]
    - ["build a dashboard for the latency of the service", "I need a dashboard for the service's latency", "please build a dashboard for the service latency"]
    - ["is the mail server up", "Is our mail server up right now", "tell me if the mail server is up"]
  research:
    - ["find sources about the history of paper money", "Please find sources on the history of paper money", "I need sources about the history of paper money"]
    - ["what do studies say about coffee and sleep", "What do the studies say on coffee and sleep", "tell me what studies say about coffee and sleep"]
    - ["is it true that goldfish forget everything", "check whether it is true that goldfish forget everything", "Goldfish forget everything, is that true"]
    - ["compare what experts wrote about the four day week", "What have experts written about the four day week", "please compare what experts wrote on the four day week"]
  analysis:
    - ["which products sold worse than last year", "Which products sold worse than in the last year", "show which products sold worse than last year"]
    - ["is there a correlation between price and returns in this file", "In this file, is there a correlation between price and returns", "compute the correlation between price and returns in the file"]
    - ["find the outliers in these measurements", "Find outliers in the measurements", "please find the outliers in our measurements"]
    - ["forecast next month's sales from the last two years", "From the last two years forecast the sales of next month", "please forecast sales of next month from the last two years"]
  charts:
    - ["draw a bar chart of visitors per month", "Please draw a bar chart of the visitors per month", "I need a bar chart of visitors per month"]
    - ["make the legend of the figure larger", "The legend of the figure should be larger", "please make the figure's legend larger"]
    - ["plot temperature against time as a line", "As a line, plot the temperature against time", "plot the temperature against time with a line"]
    - ["a pie chart of our costs for the slides", "For the slides I need a pie chart of our costs", "make a pie chart of our costs for the slides"]
  calendar:
    - ["schedule a meeting with Ann and Bob next week", "Please schedule a meeting next week with Ann and Bob", "next week I need a meeting scheduled with Ann and Bob"]
    - ["when is everyone free on Thursday", "On Thursday, when is everyone free", "find out when everyone is free on Thursday"]
    - ["move my dentist appointment to the afternoon", "please move the dentist appointment to the afternoon", "My dentist appointment should be moved to the afternoon"]
    - ["remind me of the birthday tomorrow morning", "Tomorrow morning, remind me of the birthday", "please remind me tomorrow morning of the birthday"]
  letters:
    - ["draft an email that apologises to the customer", "Please draft an email apologising to the customer", "an email that apologises to the customer, please draft it"]
    - ["write a polite answer to this complaint", "Please write a polite answer to the complaint", "answer this complaint politely, please write it"]
    - ["make the tone of my letter friendlier", "The tone of my letter should be friendlier", "please make my letter's tone friendlier"]
    - ["announce the summer party to all colleagues", "Write an announcement of the summer party to all colleagues", "please announce our summer party to all colleagues"]
  legal:
    - ["does this contract let us end it early", "Can we end this contract early", "does the contract let us end it early"]
    - ["which licence does this library have and may we sell it", "May we sell this library, which licence does it have", "what licence does the library have, and may we sell it"]
    - ["write a privacy policy for our website", "Our website needs a privacy policy", "please write the privacy policy of our website"]
    - ["what does the data protection law demand of us", "What does data protection law demand from us", "tell us what the data protection law demands"]
  hiring:
    - ["read these CVs and pick three candidates", "Pick three candidates from these CVs", "please read the CVs and pick three candidates"]
    - ["write a job advertisement for a nurse", "Please write an advertisement for the job of a nurse", "we need a job advertisement for a nurse"]
    - ["what should I ask in the interview with the applicant", "What to ask the applicant in the interview", "questions I should ask the applicant in the interview"]
    - ["compare the two applicants for the design job", "Please compare both applicants for the design job", "for the design job, compare the two applicants"]
  travel:
    - ["book a flight to Lisbon for Friday", "Please book a flight to Lisbon on Friday", "I need a flight to Lisbon booked for Friday"]
    - ["find a quiet hotel near the fair", "Find me a quiet hotel close to the fair", "please find a quiet hotel near the fair"]
    - ["do I need a visa for Kenya", "Is a visa needed for Kenya", "do I need to have a visa for Kenya"]
    - ["cancel my train to Prague", "Please cancel my train ticket to Prague", "my train to Prague must be cancelled"]
  procurement:
    - ["order twenty office chairs", "Please order twenty chairs for the office", "we need twenty office chairs ordered"]
    - ["which supplier offers paper at the best price", "Which supplier has the best price for paper", "find the supplier that offers paper at the best price"]
    - ["send a purchase order to the vendor of the printers", "Send the printer vendor a purchase order", "please send a purchase order to the printers' vendor"]
    - ["ask the supplier for a discount on larger amounts", "Negotiate a discount on larger amounts with the supplier", "please ask the supplier for a discount for larger amounts"]
  manuals:
    - ["write a guide to installing the app", "Please write a guide on how to install the app", "we need a guide to installing the app"]
    - ["the API reference lacks the new endpoint", "The new endpoint is missing from the API reference", "add the new endpoint to the API reference"]
    - ["explain step by step how exports work", "Step by step, explain how exports work", "please explain how exports work step by step"]
    - ["a tutorial for people who have never used a terminal", "Write a tutorial for people who never used a terminal", "we want a tutorial for people that have never used a terminal"]
  moderation:
    - ["this comment insults another user, remove it", "Remove this comment, it insults another user", "please remove the comment that insults another user"]
    - ["does the post break our community rules", "Does this post break the rules of our community", "tell me whether the post breaks our community rules"]
    - ["someone floods the forum with spam links", "The forum is flooded with spam links", "somebody is flooding the forum with spam links"]
    - ["block the user who keeps harassing people", "Please block the user that keeps harassing people", "a user keeps harassing people, block them"]
  transcripts:
    - ["transcribe the recording of the interview", "Please transcribe the interview recording", "the recording of the interview has to be transcribed"]
    - ["we need subtitles for the product video", "The product video needs subtitles", "please make subtitles for our product video"]
    - ["turn this voice message into text", "Please turn the voice message into text", "I need this voice message turned into text"]
    - ["who speaks when in the podcast file", "In the podcast file, who speaks when", "mark who speaks when in the podcast file"]

hard:
  billing: ["you keep taking money from my card although I cancelled", "the receipt names a company that is not ours"]
  accounts: ["the code that should let me in never reaches my phone", "my colleague left, take away what she could open"]
  shipping: ["the courier says nobody was home, but I was", "nothing has come yet although you sent it ten days ago"]
  returns: ["it does not fit and I would like another one", "the screen has a crack, right out of the box"]
  translation: ["how would a native speaker in Rome put this", "put the help page into the languages of our customers"]
  summaries: ["I have two minutes, what is in these forty pages", "boil the discussion down to what was decided"]
  code-review: ["would you merge this change", "is there a cleaner way to write these three modules"]
  debugging: ["it worked yesterday and today it throws a null pointer", "after an hour the app freezes and I don't know why"]
  testing: ["how do I prove that this function handles leap years", "the suite is green on my laptop and red on the server"]
  deployment: ["ship the release to our users at midnight", "the new containers do not come up in the cluster"]
  database: ["two rows are there for each customer, join them", "the lookup by postcode scans everything"]
  security: ["an employee clicked a link in a fake email", "may anyone on the internet read this bucket"]
  monitoring: ["wake the person on call if requests get slow", "how busy were the machines during the sale"]
  research: ["who invented the zip and where can I read about it", "are electric buses cheaper in the long run according to experts"]
  analysis: ["what do these five thousand rows tell us about our customers", "did the price rise cost us orders"]
  charts: ["show the figures of this table as something one can look at", "the y axis should begin at zero"]
  calendar: ["something came up, can we talk on another day", "block two hours for me to work in peace"]
  letters: ["tell our partner nicely that we decline", "this sounds too harsh, put it more gently"]
  legal: ["review the agreement with the landlord", "a rival uses our name, can we forbid it"]
  hiring: ["find us somebody who can run the warehouse", "tell the second best that somebody else got the job"]
  travel: ["I have to be in Vienna on the ninth, how do I get there", "my plane is cancelled, find me another"]
  procurement: ["the printers are out of toner, get more", "who sells bricks by the ton around here"]
  manuals: ["our users don't understand the settings page, help them", "write down how one sets up the machine for a new colleague"]
  moderation: ["is calling someone an idiot still allowed here", "these reviews look as if one person wrote them all"]
  transcripts: ["write down what was said on the tape", "I missed the call, is there something to read"]

unmatched:
  - what is the meaning of life
  - sing me a song about the sea
  - my cat will not eat its food
  - how tall is that mountain
  - the soup needs more salt
  - who won the football match
  - it will rain in the evening
  - tell me a joke about a penguin
  - I have a headache since this morning
  - how do I get wine stains out of a carpet
  - the battery of my bicycle lamp is empty
  - teach me to play the guitar
  - which plants like shade
  - my neighbour is too loud at night
  - how many players has a chess club
  - the sauce burned while I was on the phone
  - lend me your umbrella
  - count to ten backwards
  - what shall I wear to the wedding
  - the bread did not rise
  - good morning
  - thanks a lot, bye
  - asdf qwer zxcv
  - "???"
