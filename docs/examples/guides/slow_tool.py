import subprocess

import coordq

agent = coordq.Agent("video")


@agent.task(timeout=1, max_attempts=1)
def convert() -> None:
    subprocess.run(["/bin/sleep", "3600"], check=True)


if __name__ == "__main__":
    try:
        convert.delay().result()
    except coordq.errors.TaskFailed:
        print("The task has failed, and its program has ended.")
