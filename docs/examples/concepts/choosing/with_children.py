import coordq
from chapters import CHAPTERS, count_words, report

agent = coordq.Agent("children")


@agent.task
def measure_with_children(ctx: coordq.SyncContext, texts: list[str]) -> str:
    children = [ctx.spawn(count_words, {"text": text}) for text in texts]
    counts = ctx.wait_for(children)
    return report(counts)


if __name__ == "__main__":
    print(measure_with_children.delay(list(CHAPTERS.values())).result(timeout=60))
