import coordq

agent = coordq.Agent("texts")


@agent.task(result_ttl=3600)
def count_words(text: str) -> int:
    return len(text.split())


if __name__ == "__main__":
    handle = count_words.delay("to be or not to be")
    print(handle.result(timeout=60))
    task_id = handle.id

    # Later, or in another process, the id is enough.
    task = coordq.get_client().tasks.get(task_id)
    print(task.state, task.result)
