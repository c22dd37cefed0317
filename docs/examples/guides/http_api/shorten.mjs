import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

async function call(path, { headers, ...request } = {}) {
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(`http://127.0.0.1:8077${path}`, {
      ...request,
      headers: { Authorization: `Bearer ${process.env.COORDQ_TOKEN}`, ...headers },
    });
    const answer = await response.json();
    if (response.ok) return answer;

    const retryAfter = response.headers.get("Retry-After");
    if (!retryAfter || attempt === 5) throw new Error(`${answer.code}: ${answer.detail}`);
    await sleep(retryAfter * 1000);
  }
}

let task = await call("/tasks/shorten", {
  method: "POST",
  headers: { "Content-Type": "application/json", "Idempotency-Key": randomUUID() },
  body: JSON.stringify({ args: { text: "Hello from Node and its fetch" } }),
});
while (!["succeeded", "failed", "cancelled", "expired"].includes(task.state)) {
  task = await call(`/tasks/${task.id}?wait=30`);
}
console.log(task.error ? task.error.message : task.result);
