import coordq

agent = coordq.Agent("images")
never_freed: list[bytes] = []


@agent.task
def resize(name: str) -> str:
    never_freed.append(bytes(1_000_000))  # stands for a library that leaks
    return f"{name}: this process has leaked {len(never_freed)} MB"


if __name__ == "__main__":
    for handle in [resize.delay(name) for name in ("a.png", "b.png", "c.png")]:
        print(handle.result(timeout=60))
