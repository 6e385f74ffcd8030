"""The five phases of `Planner.make_plan`, as functions that update its `State`.

Each module also handles the messages and results of its subject, whenever they arrive.
"""
