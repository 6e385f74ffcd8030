"""The arguments of `write_program` for a program that guesses a number."""

PROGRAM = {
    "task": 'TARGETS = {"valid": 10, "test": 20}',
    "train": """import sys
flags = dict(zip(sys.argv[1::2], map(float, sys.argv[2::2])))
guess = flags["--x"] * (1 + flags["--seed"] % 97 / 1000)
open("guess.txt", "w").write(str(guess))
""",
    "score": """import statistics, sys, task
error = task.TARGETS[sys.argv[1]] - float(open("guess.txt").read())
print("loss:", statistics.mean([abs(error)]))
""",
    "metric": "loss",
    "direction": "lower",
    "settings": {"x": 1},
}
