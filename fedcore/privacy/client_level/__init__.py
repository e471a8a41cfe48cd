"""Client-level differential privacy (``privacy.unit: client``): DP-FedAvg with a trusted
coordinator.

`clipped_sum` bounds what one client adds to a round, `curator` samples the clients, charges the
budget and adds the noise, and `rounds` keeps everything else that clients report out of the events.
Workers train as in any other job. See docs/explanation/differential-privacy.md.

References
----------
McMahan, Ramage, Talwar and Zhang, Learning Differentially Private Recurrent Language Models, ICLR
2018, arXiv:1710.06963: algorithm 1, with flat clipping, equal weights and the estimator with a
fixed denominator.
"""
