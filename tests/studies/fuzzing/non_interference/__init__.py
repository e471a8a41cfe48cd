"""Play one dishonest history against two sites that have the same policy and counts but different
records, and compare what they send.

=========== ==============================================================================
`tasks`     records, and a task and a script that let every result depend on them
`sums`      a task that makes sums across sites, and how the coordinator answers them
`jobs`      the kinds of jobs, with the models and requests that the coordinator can send
`histories` draws an approval, the job's terms, and the coordinator's moves
`world`     plays them against a whole worker, and records its messages
`checks`    what may differ, how many answers may leave, and who must be in each sum
=========== ==============================================================================
"""
