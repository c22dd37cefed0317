import coordq

agent = coordq.Agent("writer")


@agent.task
def shout(text: str) -> str:
    return text.upper()


if __name__ == "__main__":
    result = shout.delay("a" * 3_000_000).result(timeout=60)
    print(len(result), result[:5])
