import { HttpAgent } from "@ag-ui/client";

const [url, question] = process.argv.slice(2);
const agent = new HttpAgent({ url });
agent.addMessage({ id: crypto.randomUUID(), role: "user", content: question });

await agent.runAgent();
while (agent.pendingInterrupts.length > 0) {
  // A page would show each interrupt's metadata.proposal, and ask the user.
  const resume = agent.pendingInterrupts.map((interrupt) => ({
    interruptId: interrupt.id,
    status: "resolved",
    payload: { approved: true },
  }));
  await agent.runAgent({ resume });
}
console.log(JSON.stringify(agent.messages));
