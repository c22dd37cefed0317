import coordq

agent = coordq.Agent("chapters")
CHAPTERS = {"one": "They meet and it rains", "two": "They part"}


@agent.task
def count_words(text: str) -> int:
    return len(text.split())


@agent.task
def report(counts: list[int]) -> str:
    return f"{len(counts)} chapters, {sum(counts)} words"
