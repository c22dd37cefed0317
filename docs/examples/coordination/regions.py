from typing import Any

import coordq

SEATS = 5
BATCH = 2


class Region:
    def __init__(self, top: coordq.ConsensusGroup, name: str, etcd: str | None = None) -> None:
        self.top = top
        self.name = name
        self.group = top.group(name, consensus=etcd)

    def sell(self, buyer: str) -> bool:
        """Returns whether the buyer has a seat. It is safe to repeat."""
        share = 0

        def add_buyer(sales: dict[str, Any]) -> dict[str, Any]:
            seats = max(sales["share"], share)  # an old answer of the top group changes nothing
            buyers = sales["buyers"]
            if buyer not in buyers and len(buyers) < seats:
                buyers = [*buyers, buyer]
            return {"share": seats, "buyers": buyers}

        while True:
            sales = self.group.update("sales", add_buyer, default={"share": 0, "buyers": []}).value
            if buyer in sales["buyers"]:
                return True
            share = self.ask_for_more(sales["share"])
            if share == sales["share"]:
                return False

    def ask_for_more(self, sold: int) -> int:
        """Returns how many seats the top group has given to this region in all."""

        def grant(shares: dict[str, int]) -> dict[str, int]:
            if shares.get(self.name, 0) > sold:  # this request was granted before
                return shares
            free = SEATS - sum(shares.values())
            return shares | {self.name: sold + min(BATCH, free)}

        return int(self.top.update("shares", grant, default={}).value[self.name])


if __name__ == "__main__":
    with coordq.connect() as client:
        concert = client.consensus.group("concert")
        for name, buyers in {"eu": ["ann", "bob"], "us": ["cy", "dan", "eve", "fay"]}.items():
            region = Region(concert, name)
            print(name, "sells to", [buyer for buyer in buyers if region.sell(buyer)])
        print("shares:", concert.get("shares").value)
