import coordq

agent = coordq.Agent("exports")


@agent.task
def export(user_id: int) -> str:
    return f"user-{user_id}.zip"


if __name__ == "__main__":
    task_uuid = export.delay(7).uuid  # save it with the user's request
    print(type(task_uuid).__name__)
    print(coordq.get_client().tasks.result(task_uuid))
