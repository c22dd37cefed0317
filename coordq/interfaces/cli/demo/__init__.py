"""The demo of `coordq demo`.

It measures every Python file of a folder in one flow, by default those of Python's standard
library. A worker with several child processes runs it, on an embedded Redis in a temporary folder.
When half of the files are done, the child process with most claims is killed by SIGKILL. The last
line says what happened to each task, according to the events in Redis. The exit code is 0 only if
every task has ended and none has two outcomes.
"""
