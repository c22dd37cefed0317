from datetime import UTC, datetime, timedelta

import coordq


def do_my_item(client: coordq.Client, name: str) -> None:
    """What an agent does, usually in a process of its own."""
    with client.plans.open("release", me=name) as plan:
        claim = plan.claim(lease="5m")
        if claim is None:
            return
        item = plan[claim.args["item"]]
        print(f"{name} has claimed: {item.title}")
        for entry in claim.memory.search(tags=[item.id]):
            print(f"{name} knows: {entry.content}")

        claim.progress(1, 2, "The new index locks the table")  # do the real work here

        claim.memory.add("Create indexes on orders concurrently", tags=[item.id, "lesson"])
        claim.finish("Approved with one change")


def show(plan: coordq.Plan) -> None:
    for milestone in plan.milestones():  # also brings the items up to date
        print(f"Milestone {milestone.name}: {milestone.status}")
    for item in plan:
        print(f"Item {item.id}: {item.status}, {item.progress} %, assigned to {item.assignee}")


with coordq.connect() as client, client.plans.open("release", me="lead") as plan:
    client.agents.register("ann", role="reviewer", capabilities=["python", "sql"])
    client.agents.register("bob", role="reviewer", capabilities=["python"])

    # 1. Create the work, and store what its agent should know.
    item = plan.add("migration", title="Review the migration", role="reviewer", estimate="30m")
    plan.set_milestone("beta", needs=[item], by=datetime.now(UTC) + timedelta(hours=2))
    client.memory.add("The table orders has 40 million rows", tags=[item.id])

    # 2. Assign it to the agent that fits best.
    best = client.agents.recommend(role="reviewer", preferred_capabilities=["sql"])[0]
    print(f"Recommended: {best.agent.name}, who {best.reasons[0]}")
    item.update(assignee=best.agent.name)
    plan.sync()
    show(plan)

    # 3. The agents look for work, while the lead listens on the bus.
    with client.bus.subscribe("task.progress") as reports:
        do_my_item(client, "bob")  # finds nothing, since the item is assigned to ann
        do_my_item(client, "ann")
        if report := reports.receive(timeout=60):
            progress = report.body["progress"]
            print(f"On the bus: {progress['fraction']:.0%}, {progress['message']}")
            report.ack()

    # 4. The outcome is remembered, and the plan has followed.
    for entry in client.memory.past_work("migration"):
        print(f"Past work: {entry.data['agent']} {entry.data['event']}")
    for entry in client.memory.search("indexes", tags=["lesson"]):
        print(f"Lesson of {entry.author}: {entry.content}")
    show(plan)
