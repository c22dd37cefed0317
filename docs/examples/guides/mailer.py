import coordq

agent = coordq.Agent("mailer")


@agent.task(queue="mail")
def send(subject: str) -> None:
    print(subject, flush=True)


if __name__ == "__main__":
    send.options(priority="low").delay("Our newsletter")
    send.delay("Your receipt")
    send.options(priority="critical").delay("Reset your password")
