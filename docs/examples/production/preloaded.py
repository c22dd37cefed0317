import os

import coordq

agent = coordq.Agent("documents")
imported_by = os.getpid()
converted: list[str] = []


@agent.task
def convert(name: str) -> str:
    converted.append(name)
    start = "imported the application" if os.getpid() == imported_by else "was forked"
    return f"this process {start}, and has converted {converted}"


if __name__ == "__main__":
    for handle in [convert.delay(name) for name in ("a.pdf", "b.pdf")]:
        print(handle.result(timeout=60))
