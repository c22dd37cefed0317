from pydantic import RedisDsn
from pydantic_settings import BaseSettings, SettingsConfigDict

import coordq


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_file=".env")

    redis_url: RedisDsn = RedisDsn("redis://localhost:6379")


coordq.configure(url=Settings().redis_url, namespace="shop")
agent = coordq.Agent("shop")


@agent.task
def send_mail(user_id: int) -> str:
    return f"sent to user {user_id}"
