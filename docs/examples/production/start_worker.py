import coordq

agent = coordq.Agent("greeter")


@agent.task
def greet(name: str) -> None:
    print(f"Hello, {name}!")


if __name__ == "__main__":
    greet.delay("Ada")
    coordq.run_worker(agent, concurrency=4, burst=True, log_level="warning")
