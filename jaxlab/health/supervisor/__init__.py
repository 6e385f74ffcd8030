"""The supervisor, which diagnoses a running job and restarts it after faults.

A *rank* is one of the job's processes, and a *slot* is room for one on a host. An
*agent* on each host starts and watches its ranks. A *generation* is the span between
two restarts. A *phase* is work outside the ordinary steps, such as start-up or an
evaluation.
"""
