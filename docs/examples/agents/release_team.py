import asyncio

import coordq

SKILLS = {"ada": ["python"], "bo": ["python", "sql"], "cy": ["typescript"]}
lead = coordq.Agent("lead", role="orchestrator")
planner = coordq.Agent("planner", role="planner")


@lead.task(budget=100_000)
async def release(ctx: coordq.Context, name: str) -> str:
    await ctx.wait_for(await ctx.spawn(make_plan, {"name": name}))
    runs = await ctx.run_plan(name)
    args = {"patches": await ctx.wait_for(runs.values())}
    quorum = coordq.Quorum(grace=30)
    task, options = quorum.as_task("review")
    signed = await ctx.wait_for(await ctx.spawn(task, args, **options))
    verdict = await ctx.client.verdicts.verify(signed, "review", args, quorum=quorum)
    await ctx.step("remember", ctx.memory.consensus, f"The review of {name}", verdict)
    return f"{verdict.value}, say {', '.join(sorted(verdict.signers))}"


@planner.task
async def make_plan(ctx: coordq.Context, name: str) -> None:
    work = [("db", "sql", []), ("api", "python", ["db"]), ("ui", "typescript", ["api"])]
    async with await ctx.client.plans.open(name, me="planner") as plan:
        for item, skill, after in work:
            if item not in plan:
                plan.add(item, task="build", args={"item": item}, capabilities=[skill], after=after)


@planner.on()
async def hear_report(ctx: coordq.Context, body: str) -> None:
    await ctx.memory.add(body, tags=["report"])


async def write_patch(ctx: coordq.Context, item: str) -> str:
    await asyncio.sleep(1)  # call your model here
    ctx.spend(1200)
    return f"A patch for {item}"


def implementer(name: str) -> coordq.Agent:
    agent = coordq.Agent(name, role="implementer", capabilities=SKILLS[name])

    @agent.task
    async def build(ctx: coordq.Context, item: str) -> str:
        patch = await ctx.step("write", write_patch, ctx, item)
        await ctx.send("planner", f"{item} is done")
        return patch

    return agent


def reviewer(name: str) -> coordq.Agent:
    agent = coordq.Agent(name, role="reviewer")

    @agent.task
    async def review(patches: list[str]) -> str:
        return "Hold" if name == "rex" else f"Ship {len(patches)} patches"  # rex is faulty

    return agent


ada, bo, cy = map(implementer, SKILLS)
rita, ravi, rosa, rex = map(reviewer, ["rita", "ravi", "rosa", "rex"])
