from agents import function_tool

import coordq
from coordq.integrations.openai_agents import DurableAgent, DurableRunner

agent = coordq.Agent("helpdesk")
runner = DurableRunner()


@function_tool(needs_approval=True)
async def refund(order: int) -> str:
    return "refunded"


billing = DurableAgent(name="billing", instructions="Refund broken goods.", tools=[refund])
triage = DurableAgent(name="triage", instructions="Find who can help.", handoffs=[billing])


@agent.task
async def help_customer(message: str) -> str:
    result = await runner.run(triage, message)
    return str(result.final_output)
