import asyncio

import coordq

agent = coordq.Agent("accounts")


@agent.task
def send_welcome(user: str) -> str:
    return f"welcomed {user}"


async def sign_up(user: str) -> str:
    handle = await send_welcome.delay_async(user)
    return await handle.result(timeout=60)


if __name__ == "__main__":
    print(send_welcome.delay("ada").result(timeout=60))
    print(send_welcome.options(priority="high").delay("grace").result(timeout=60))
    print(asyncio.run(sign_up("alan")))
