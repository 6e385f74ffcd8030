"""Time stamps for the lines of generated training logs."""

import datetime


def stamp(seconds):
    return datetime.datetime(2025, 3, 1) + datetime.timedelta(0, int(seconds))
