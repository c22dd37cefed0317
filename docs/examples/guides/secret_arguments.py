from pydantic import SecretStr

from coordq import Agent

agent = Agent("bank")


@agent.task(max_attempts=1)
async def unlock(card: str, pin: SecretStr, api_key: str) -> None:
    raise ValueError(f"{pin.get_secret_value()} is not the PIN of card {card}")
