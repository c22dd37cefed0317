import coordq

agent = coordq.Agent("search")


@agent.task
def reindex(page: str, revision: int) -> None:
    print(f"indexing revision {revision} of {page}")


if __name__ == "__main__":
    once = reindex.options(unique="home")
    first = once.delay("home", revision=1)
    second = once.delay("home", revision=2)
    print("same task:", first.id == second.id, second.describe().args)

    debounced = reindex.options(unique="news", on_duplicate="debounce", delay=30)
    first = debounced.delay("news", revision=1)
    second = debounced.delay("news", revision=2)
    print("same task:", first.id == second.id, second.describe().args)
