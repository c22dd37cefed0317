import coordq
from coordq.errors import WaitTimeout

agent = coordq.Agent("geocoder")


@agent.task(limits=["maps"])
def locate(city: str) -> str:
    return f"found {city}"


if __name__ == "__main__":
    coordq.get_client().limits.set("maps", rate="2/hour", window="sliding")
    for city in ["Oslo", "Lima"]:
        print(locate.delay(city).result(timeout=60))
    try:
        locate.delay("Pune").result(timeout=0.5)
    except WaitTimeout:
        print("Pune has to wait")
