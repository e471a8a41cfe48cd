"""Random failures in rounds of minutes to hours, on a virtual clock."""
