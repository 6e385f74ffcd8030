"""Reads the rows that a program evaluated, and recomputes its metric from them."""

STATISTICS = ("mean", "rmse", "r2", "auc", "f1", "macro_f1", "perplexity")
