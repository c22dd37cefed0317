import coordq

NAMES = ["rita", "ravi", "rosa", "rex"]


def reviewer(name: str) -> coordq.Agent:
    agent = coordq.Agent(name, role="reviewer")

    @agent.task
    async def review(patch: str) -> str:
        return f"hold {patch}" if name == "rex" else f"ship {patch}"  # call your model here

    return agent


rita, ravi, rosa, rex = map(reviewer, NAMES)

if __name__ == "__main__":
    with coordq.connect() as client:
        args = {"patch": "fix-7"}
        tasks = {name: client.tasks.enqueue("review", args, assignee=name) for name in NAMES}
        vote = coordq.synthesize({name: task.result(60) for name, task in tasks.items()})
        client.memory.consensus("The review of fix-7", vote)

        (decision,) = client.memory.search_consensus("fix-7")
        print(decision.rationale)
        print("Against:", *[vote.agent for vote in decision.dissent])
