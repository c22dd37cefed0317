import coordq
from chapters import CHAPTERS

with coordq.connect() as client, client.plans.open("book", me="editor") as plan:
    for name, text in CHAPTERS.items():
        plan.add(name, task="count_words", args={"text": text})
    plan.add("report", task="report", after=list(CHAPTERS))

    # Other agents could make these calls, or change the items first.
    handles = [plan.start(name) for name in CHAPTERS]
    counts = [handle.result(timeout=60) for handle in handles]
    plan.refresh()

    plan["report"].update(args={"counts": counts})
    print(plan.start("report").result(timeout=60))
