import coordq
from coordq.testing import InlineRunner

agent = coordq.Agent("statistics")


@agent.task
def average(numbers: list[float]) -> float:
    total = sum(numbers)
    breakpoint()
    return total / len(numbers)


if __name__ == "__main__":
    with InlineRunner():
        print(average.delay([1, 2, 6]).result())
