# The routes of labelled.yaml alone, for: scripts/run.py evaluate-routes heldout.yaml --routes routes.yaml

embedder: semantic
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
