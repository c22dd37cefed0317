"""RQ's jobs for `coordq why`, `show`, `list` and `top`. Nothing here imports rq, or unpickles."""
