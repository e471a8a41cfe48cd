"""Random training scripts, compared with a reference that uses nothing of FedCore.

With one worker, a job must compute what the script computes alone. With several, it must equal a
plain FedAvg loop over copies of the script. `idioms` draws a script and its job, `threads` runs
that job in one process, and `compare` has the reference.
"""
