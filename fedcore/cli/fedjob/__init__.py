"""The commands of ``kubectl fedjob``. `fedcore.jobs.kubernetes` carries them out."""
