import asyncio
import os

import httpx
from a2a.client import ClientConfig, create_client
from a2a.helpers import get_artifact_text, new_data_part, new_text_part
from a2a.types import Message, SendMessageRequest, TaskState


async def main() -> None:
    message = Message(
        message_id="first-message",
        role="ROLE_USER",
        parts=[
            new_text_part("Queues keep work safe while workers restart"),
            new_data_part({"words": 4}),
        ],
        metadata={"skill": "shorten"},
    )
    login = {"Authorization": f"Bearer {os.environ['COORDQ_TOKEN']}"}
    async with httpx.AsyncClient(headers=login) as http:
        config = ClientConfig(httpx_client=http)
        writer = await create_client("http://127.0.0.1:8074/agents/writer/", config)
        async for event in writer.send_message(SendMessageRequest(message=message)):
            if event.HasField("status_update"):
                print(TaskState.Name(event.status_update.status.state))
            elif event.HasField("artifact_update"):
                print(get_artifact_text(event.artifact_update.artifact))


asyncio.run(main())
