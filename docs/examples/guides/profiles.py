import coordq

agent = coordq.Agent("profiles")


@agent.task(unique="user:{user_id}")
def refresh_profile(user_id: int) -> None:
    print(f"refreshing user {user_id}")


if __name__ == "__main__":
    for user_id in (1, 2, 1):
        handle = refresh_profile.delay(user_id)
        print(f"user {user_id}:", "enqueued" if handle.created else "already waiting")
