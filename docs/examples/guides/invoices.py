from datetime import date
from decimal import Decimal

from pydantic import BaseModel

import coordq

agent = coordq.Agent("billing")


class Invoice(BaseModel):
    total: Decimal
    due: date


@agent.task
def remind(customer: str, invoice: Invoice) -> str:
    return f"{customer} owes {invoice.total} by {invoice.due:%d %B}"


if __name__ == "__main__":
    invoice = Invoice(total=Decimal("19.90"), due=date(2031, 3, 1))
    handle = remind.delay("Ada", invoice)
    print(handle.result(timeout=60))
