import coordq
from chapters import CHAPTERS, count_words, report

agent = coordq.Agent("steps")


@agent.task
def measure_with_steps(ctx: coordq.SyncContext, texts: list[str]) -> str:
    counts = [ctx.step("count", count_words, text) for text in texts]
    return ctx.step("report", report, counts)


if __name__ == "__main__":
    print(measure_with_steps.delay(list(CHAPTERS.values())).result(timeout=60))
