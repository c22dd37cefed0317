import coordq
from chapters import CHAPTERS, count_words, report

flow = coordq.Flow("book")
counts = flow.map(count_words, over=list(CHAPTERS.values()), into="text")
flow.returns(counts.reduce(report, into="counts"))

with coordq.connect() as client:
    print(client.flows.run(flow).result(timeout=60))
