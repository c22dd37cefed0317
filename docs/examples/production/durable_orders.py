import coordq
from coordq.errors import RedisUnreachable


def enqueue_charge(client: coordq.Client, order: int) -> str:
    task_id = coordq.new_id()  # the same for each attempt, so there is only one task
    while True:
        try:
            return client.tasks.enqueue("charge", {"order": order}, id=task_id).id
        except RedisUnreachable as error:  # includes NotReplicated
            print("Trying again:", error)


with coordq.connect() as client:
    enqueue_charge(client, 7)
    print("The task is on all replicas.")
