# Written by somebody who had not seen the router, from the route definitions.
# Nothing may be tuned by it.
# Licence: MIT.

requests:
  billing:
    - ["need the March invoice reissued with our VAT number", "Hi, our bookkeeper won't accept March's invoice because the VAT ID is missing. Could you send a corrected one?", "pls put our tax number on the march invocie", "Kindly amend the bill for March so that it shows our VAT registration."]
    - ["card declined at renewal, how do I pay", "I can't pay for this month, my Visa keeps getting rejected", "So the renewal didn't go through even though there's plenty of money on the card. Can you run it again?", "my monthly paymnet bounced and I want to settle what I owe"]
  accounts:
    - ["lost phone, need 2FA reset", "I can't log in since I got a new phone, the authenticator was on the old one", "It wants a six digit code before it lets me in, but that goes to a mobile I no longer own. Help!", "how do i get into my acount without the verification app"]
    - ["merge my two logins", "Silly me, I registered once with Google and once with Apple and now have two profiles. Can they become one?", "signed up twice by acident, please combine them under one username", "I would like my duplicate account joined to my main one."]
  shipping:
    - ["marked delivered, nothing on my porch", "The courier says he dropped off my package on Tuesday but I haven't got it", "dhl claims they left the box here?? checked with the neighbours, no sign of it", "Could you ask the carrier where exactly the driver put my order? It shows as handed over."]
    - ["upgrade order 5521 to express", "It's a birthday present, so is there any way you could send it overnight instead of by standard post?", "can i still switch to next day delivry", "I can't wait ten days for the package, please use a faster courier"]
  returns:
    - ["boots too tight, swap for a 43?", "The boots I got from you don't fit. Could I trade them for the next size up?", "Love the boots, sadly they pinch my toes, so I'd like to post them back and get a bigger pair", "need to exhange these boots, to small"]
    - ["changed my mind on the blender, need an RMA", "I was given one of your blenders but already own one. It's still sealed, will you take it back?", "how do i retrun an unopened blender", "I don't want the blender after all, where do I mail it back to?"]
  translation:
    - ["this menu in Italian please", "We get lots of guests from Rome, so could you put our menu into their language?", "need the dinner menu transalted to italian", "Please render the attached English list of dishes in Italian."]
    - ["Polish to English, note attached", "I can't read Polish, what does this note say?", "Found a few lines my grandma wrote in Polish and I'd love to know what they mean in English", "whats this polish paragraph in english"]
  summaries:
    - ["tl;dr of this thread", "Back from holiday to a thread of ninety messages. Can you give me the gist?", "I don't have time for the whole discussion, just recap it for me", "quick sumary of the conversation below pls"]
    - ["white paper, five bullets max", "Please condense this sixty-page white paper into a brief for the board.", "My boss will never read all this, could you boil the white paper down to half a page?", "main takeaways from the attached whitepaper?"]
  code-review:
    - ["eyes on PR 482 please", "I've pushed my caching branch, would you go through the diff and say if you'd approve it?", "can't merge until somebody signs off on my changes, can you take a look", "pls reveiw my MR for the cache layer"]
    - ["is this class idiomatic Python?", "The class works, but I'm not happy with the naming and structure. What would a senior dev say about it?", "critique my python module, feels like spagetti", "I would value feedback on how cleanly this class is written."]
  debugging:
    - ["segfault on opening an empty file, why", "I can't work out why our app dies whenever it loads an empty file", "Feed the importer a zero byte file and it blows up with a core dump. Could you track that down?", "importer crashs on blank input, traceback attached"]
    - ["loop skips last element, help", "Been staring at this for hours: my function gets ten items and only processes nine. What's going wrong?", "my script doesnt handle the final entry in the list and i dont see why", "Please locate the off-by-one error that makes this routine drop an item."]
  testing:
    - ["pytest cases for the date parser", "Our date parser has no tests at all, could you add some, leap years included?", "need unittests covering parse_date edge cases", "Please write automated checks asserting that the parser handles each date format."]
    - ["mock the weather API in our jest specs", "The tests can't run offline because they call the real weather service. Can you stub it?", "need fake api responses for the integraton tests", "It would be great to have a test double for the weather client so the suite runs in isolation."]
  deployment:
    - ["push 3.2 to prod", "Everyone has signed off, so let's get version 3.2 out on the live servers tonight", "can u deplyo the 3.2 tag", "Customers still don't have release 3.2, please roll it out to all regions."]
    - ["auto-publish main to staging via GitHub Actions", "I'm tired of copying builds to the staging box by hand. Can that happen on every merge?", "set up ci/cd so each commit lands on stageing", "We need a workflow that builds the Docker image and installs it on the pre-production cluster."]
  database:
    - ["postgres join takes 40s, tune it", "I can't get this SELECT to finish in under a minute, the planner scans every row", "why is my qeury joining orders and customers so slow", "Here's the EXPLAIN output for our worst join. Any idea how to make Postgres do less work?"]
    - ["unique constraint on products.sku", "MySQL happily stores two rows with the same SKU. Could you make it enforce uniqueness?", "need the ALTER TABLE to make sku unqiue", "Please change the schema so that duplicate SKU values cannot be inserted."]
  security:
    - ["AWS token pushed to public repo, urgent", "Oh no, I think our cloud keys have been visible on GitHub since Friday. How do we contain this?", "api secret got exposed, need it rotated and checked for missuse", "We can't rule out that a stranger has copied our access token. Please treat this as a breach."]
    - ["pentest the upload form", "Could a hacker get into our system through the file upload page?", "check the uploader for xss and other exploits", "I'm not sure our upload endpoint is safe against malicious files, please probe it for weaknesses."]
  monitoring:
    - ["page on-call when the site goes down", "We were offline for two hours last night and nobody noticed. I want a warning next time.", "set up a healthcheck that pings the site every minute and alrets us", "I don't get notified about outages, can you configure an alarm?"]
    - ["current load on the web nodes?", "Morning! How are the web servers holding up under today's traffic, is any of them short of RAM?", "I can't see processor usage per host in Grafana, please pull it up", "show me cpu and mem utilisaton for web01 to web04"]
  research:
    - ["studies on the four-day week", "I'm curious whether working four days really helps productivity. Could you dig up the evidence?", "I can't find any peer-reviewed work on shorter working weeks, can you?", "need a literture search on 32 hour week trials"]
    - ["fact check: goldfish remember for three seconds", "My colleague swears goldfish forget everything in seconds. Is there a reliable source for that?", "look up where the goldfish memory thing comes from, with refrences", "Please establish what scientists have actually found about recall in goldfish, and cite them."]
  analysis:
    - ["churn rate by signup cohort from this csv", "Here's two years of customer data. Could you crunch it and tell me which groups leave soonest?", "I can't tell from the raw numbers if retention is improving, work it out by cohort", "analize this spreadsheet for patterns in churn"]
    - ["A/B results attached, significant?", "Variant B converted at 4.1% and A at 3.7%, with 9000 visitors each. Is that real or just noise?", "need a p value and confidence intervall for these two groups", "Please determine whether the two conversion rates differ statistically."]
  charts:
    - ["histogram of these ages", "Could you turn the respondents' ages into a nice picture, with one bar for each decade?", "plot the age distribtion pls", "I require a diagram showing how many participants fall into each age band."]
    - ["bigger tick labels on the scatter plot", "People at the back can't read my graph, could you enlarge the labels and the dots?", "x axis text is tiny and overlaping, fix it", "Please redraw Figure 2 with larger markers and a legible key."]
  calendar:
    - ["30 min with Priya and Tom next week", "Could you see when Priya, Tom and I are all available and send round an invite?", "shedule a catchup w priya + tom, tues or weds", "Please put half an hour in our diaries for a call with Ms Nair and Mr Baker."]
    - ["push my 1:1 to Friday", "I can't make Thursday's one-to-one, can we do it a day later?", "double booked thurs at 3, reschedual the one with Dana", "Something's come up at school, so would you shift my three o'clock meeting to Friday morning?"]
  letters:
    - ["thank-you note to a retiring client", "Mrs Olsen is retiring after twenty years as our client and I'd like to send her a few warm lines. Can you write them?", "help me word a farewell emial to a longtime client", "Please compose a formal letter of appreciation to Mrs Olsen on her retirement."]
    - ["answer Mark, decline nicely", "I don't know how to tell Mark no without sounding rude, could you write the response?", "need a freindly mail turning down marks invitation", "Please prepare a courteous message to Mr Hill conveying our regrets."]
  legal:
    - ["is this non-compete enforceable", "The agreement says I can't work for a rival for three years. Would that hold up in court?", "am i legaly bound by the noncompete i signed", "Please advise on the validity of the restrictive covenant in section 12."]
    - ["GPL library in a closed product, allowed?", "We'd like to sell an app with a GPL component inside. Could we get sued for that?", "what does the gpl lisence oblige us to do if we sell our app", "I don't understand whether copyleft terms give us the right to distribute this commercially."]
  hiring:
    - ["vacancy post for a warehouse lead", "Our warehouse supervisor is leaving and we need to recruit a new one. Can you put something together for Indeed?", "need a job listing, warehouse manger, full time", "We haven't advertised the open supervisor position yet, please prepare the posting."]
    - ["shortlist five from these resumes", "Eighty people applied to be our receptionist and I can't get through them all. Who's worth meeting?", "rank the front desk canidates by experience", "Please assess the applications for the reception role and recommend the strongest."]
  travel:
    - ["Lisbon 4-7 May, plane plus room", "I'm off to a conference in Lisbon in May, could you sort out getting there and somewhere to stay?", "need a flihgt to lisbon and 3 nights near the centre", "I haven't got air tickets or accommodation for Lisbon yet, please reserve both."]
    - ["missed connection in Frankfurt, rebook me", "I won't make the 6pm plane out of Frankfurt, is there a later one you can get me on?", "stuck at frankfurt airprot need another way to oslo tonight", "Please transfer my Lufthansa ticket to the next departure for Oslo."]
  procurement:
    - ["three quotes for 20 standing desks", "We're furnishing the new floor. Could you ask a few dealers what they'd want for twenty desks?", "find a suplier for 20 desks, best bulk price", "Please invite bids from furniture vendors for twenty workstations."]
    - ["raise a PO for toner and paper", "We can't print, the toner and paper have run out. Can you get more from our wholesaler?", "reorder 10 boxes of A4 and some cartriges for the office", "The stationery cupboard needs restocking; kindly purchase the usual quantities."]
  manuals:
    - ["quickstart page for our CLI", "Newcomers can't figure out our command line tool, so could you write a getting started walkthrough?", "readme needs install and usage instrucions", "Please produce an introductory chapter for the command line user handbook."]
    - ["update the docs for the new export dialog", "The help article on exporting doesn't match the screens any more, please rewrite the steps", "export section of the user guide is outdatted, redo it", "We redesigned exports last month and it'd be lovely if the manual described the new way."]
  moderation:
    - ["ban the troll in #general", "One member won't stop calling people idiots in the forum. Can you mute him?", "this guy keeps harrasing newbies in chat, kick him", "I wish to report a participant for bullying others and ask that he be suspended."]
    - ["purge the crypto bot replies", "Our discussion board got flooded with bitcoin ads overnight, could you clear them out?", "cant see the real coments for all the scam links, delete that junk", "Please take down the unsolicited promotional posts in the members' area."]
  transcripts:
    - ["type up this voice memo", "I can't listen to audio right now, could you write out what she says word for word?", "need a transcirpt of the attached mp3", "I dictated some thoughts in the car this morning and would love to have them in writing."]
    - ["SRT file for the webinar", "Deaf colleagues can't follow the webinar video, can you put the spoken words on screen?", "add subtitels to yesterdays webinar", "Please provide time-coded closed captioning for the recorded session."]

hard:
  billing: ["you promised nineteen a month and helped yourselves to twenty-nine", "I moved to the small plan but it still costs me the same"]
  accounts: ["three wrong guesses and now it tells me to contact an administrator", "I got married and your site still greets me as Miss Weber"]
  shipping: ["my lamp has apparently been sitting in Leipzig for nine days"]
  returns: ["opened the box and the teapot was in four pieces"]
  translation: ["the team in Seoul needs to read this and none of them has any English"]
  summaries: ["forty pages, and I have two minutes: what do I need to know"]
  code-review: ["anything you'd object to in these three commits?"]
  debugging: ["since yesterday the total comes out as NaN"]
  testing: ["same commit, same assertions, green one run and red the next"]
  deployment: ["put yesterday's version back live, quickly"]
  database: ["I ran DELETE without a WHERE, do we have last night's dump?"]
  security: ["all our files end in .locked and there's a note asking for bitcoin", "somebody has been trying root on port 22 all night"]
  monitoring: ["did we make our three nines in June?"]
  research: ["what is actually known about microplastics in tap water, and who says so"]
  analysis: ["going by this sheet, do we really sell more when it rains?"]
  charts: ["show each region's share as a slice of a circle"]
  calendar: ["keep my Wednesday afternoons clear from now on", "have I got anything on after lunch tomorrow"]
  letters: ["what I wrote to Jen sounds furious, soften it before I hit send"]
  legal: ["a competitor has started using a name almost identical to ours, can we make them stop"]
  hiring: ["what should I ask the woman who's coming in about the bookkeeper opening"]
  travel: ["will they let me into Vietnam on an Irish passport", "I need a bed in Lyon on the twelfth"]
  procurement: ["see if Dell will knock ten percent off if we take fifty"]
  manuals: ["only Pete knows how to operate the tool, we need that written down for everyone"]
  moderation: ["six members flagged this meme, should it stay up?"]
  transcripts: ["two hours of tape, and I need every word on paper"]

unmatched:
  - why are the leaves on my basil going yellow
  - good name for a ginger kitten?
  - I can't get the baby to sleep
  - who won the match last night
  - tell me a joke about penguins
  - is it going to snow this weekend
  - how do you get red wine out of a carpet
  - my bike chain keeps slipping off
  - morning, how's it going
  - what can I cook with leeks and feta
  - easiest chords to learn on ukelele
  - I had the strangest dream about my old school
  - does a green tie go with a navy suit
  - stretches for a stiff neck
  - the kitchen tap won't stop dripping
  - recommend a film for a rainy Sunday
  - how does castling work in chess
  - haha fair enough
  - My sister and I have fallen out and I feel awful about it.
  - dim the living room lights
  - how much wool for a scarf
  - do you believe in free will
  - our dog barks at every pigeon
  - put on some jazz
  - sorry, wrong window
  - party games for six year olds
  - I finally ran ten kilometres today!
  - any trick to paralel parking
  - make up a limerick about the moon
  - no idea where I left my glasses

negated:
  - "Don't refund that charge, it was correct after all."
  - "no need to reset my password, I remembered it"
  - "You can stop tracking the parcel, it's here."
  - "Forget the exchange, I'm keeping the jacket."
  - "Please do not translate this."
  - "skip the summary, I'll read the whole thing"
  - "Hold off on reviewing my pull request."
  - "quit chasing that crash, it isn't worth it"
  - "I'd rather you didn't write tests for this one."
  - "Under no circumstances deploy to production today."
  - "leave the database schema alone"
  - "The vulnerability scan is off, stand down."
  - "dont bother setting up those server alerts"
  - "Never mind looking for papers on it."
  - "We no longer need the sales forecast."
  - "no chart, thanks"
  - "Let's not schedule a meeting for this."
  - "Scratch that email I asked you to draft."
  - "Kindly refrain from reviewing the contract."
  - "Nobody is to screen any more CVs until further notice."
  - "On second thought, don't book me any flights."
  - "You must not order anything from that supplier."
  - "I withdraw my request for a tutorial."
  - "do NOT ban him or remove his comments"
  - "Transcribing the interview won't be necessary."
