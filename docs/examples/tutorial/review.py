import coordq
from workers.assistant import answer_ticket

handle = answer_ticket.options(budget=10_000).delay("ada@example.org", "My invoice is wrong")
next(update for update in handle.follow(timeout=60) if update.state == "suspended")

client = coordq.get_client()
(request,) = client.tasks.approvals(handle.id)
print("proposal:", request.proposal)
client.tasks.approve(handle.id, by="grace")

print(handle.result(timeout=60))
print("tokens spent:", client.tasks.budgets(handle.id)[0].spent)
