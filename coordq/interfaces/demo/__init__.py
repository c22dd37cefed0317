"""The demos of `coordq demo`.

`audit` measures every Python file of a folder in one flow, by default those of Python's standard
library. A worker with several child processes runs it, on an embedded Redis in a temporary folder.
When half of the files are done, the child process with most claims is killed by SIGKILL. The last
line says what happened to each task, according to the events in Redis. The exit code is 0 only if
every task has ended and none has two outcomes.

`debate` lets five agents discuss a question in a session, and kills the process of one of them.

`team` lets five agents with roles make two releases from shared plans. They run in one process,
each with its own client and replica. A proxy cuts the connections of one. The first deploy fails;
new agents avoid that in the second round, because a search of the memory returns the lesson.
"""
