"""Adds the name and the ID of the running task to a log format of your own."""

import logging.config

FORMAT = "%(levelname)s %(task_name)s[%(task_id)s] %(message)r"

logging.config.dictConfig(
    {
        "version": 1,
        "disable_existing_loggers": False,
        "filters": {"task": {"()": "coordq.TaskLogFilter"}},
        "formatters": {"own": {"format": FORMAT}},
        "handlers": {
            "stderr": {"class": "logging.StreamHandler", "filters": ["task"], "formatter": "own"}
        },
        "root": {"level": "INFO", "handlers": ["stderr"]},
    }
)
