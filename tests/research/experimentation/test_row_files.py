"""Rows are read in any format, and must give the program's metric."""

import json
import math
import random

import pytest

from jaxlab.research.experimentation import row_files


def convert(folder, text, reported, statistic="mean"):
    (folder / "metrics.jsonl").write_text(json.dumps({"loss": reported}) + "\n")
    (folder / "rows.csv").write_text(text)
    return row_files.convert_row_scores(folder / "rows.csv", "loss", folder, statistic)


def test_row_scores_are_read_in_any_format_and_paired_by_id():
    rng = random.Random(0)
    for _ in range(20):
        scores = [rng.gauss() * 10 ** rng.randint(-9, 9) for _ in range(5)]
        rows = rng.sample([*enumerate(scores)], 5)
        for kind, lines in (
            ("json", [json.dumps(scores)]),
            ("json", [json.dumps({"loss": scores})]),
            ("csv", map(str, scores)),
            ("csv", ["ID;Loss", ";", *(f"{i};{x}" for i, x in rows)]),
            ("csv", ["id;loss", *(f"{i};{x}".replace(".", ",") for i, x in rows)]),
            ("jsonl", (json.dumps({"id": i, "loss": x}) for i, x in rows)),
        ):
            parsed = row_files.parse_rows("\n".join(lines), kind, "loss")
            assert parsed.columns == {"value": scores}


@pytest.mark.parametrize(
    ("statistic", "text", "complaint"),
    [
        ("mean", "id,loss\na,1\nb,", "row 2 has no number"),
        ("mean", "id,loss\na,1\na,1", "repeats the id"),
        ("mean", "id,loss\na,1,5\nb,1,5", "more cells"),
        ("mean", "loss\n1,500\n1,500", "decimals or thousands"),
        ("mean", "loss\n1ms\n1s", "row 1 has no number 'loss'"),
        ("mean", "1", "fewer than two"),
        ("mean", "1\n3", 'mean is 2, but loss is 1; .* set statistic = "rmse"'),
        ("mean", "target,prediction\n1,1\n1,1", 'set statistic = "rmse"'),
        ("mean", "0.01\n0.01", "in percent"),
        ("mean", "1\ninf", "mean is inf"),
        ("mean", "group,loss\na,1\n,1", "row 2 has no group"),
        ("rmse", "target,guess\n1,1\n1,1", "no column 'prediction'"),
        ("rmse", "target,prediction\n0,1.02\n0,1.02", "rmse is 1.02, but loss is 1"),
        ("rmse", "target,prediction\n0,1\n0,nan", "row 2 has prediction nan"),
        ("r2", "target,prediction\n0.1,1\n0.1,2\n0.1,2", "r2 is undefined"),
        ("auc", "target,prediction\n1,1\n1,2", "auc is undefined"),
        ("f1", "target,prediction\n1,1\n1,0.7", "row 2 has prediction 0.7"),
        ("weighted_mean", "loss,weight\n1,2\n1,-1", "row 2 has weight -1"),
    ],
)
def test_invalid_rows_are_rejected(tmp_path, statistic, text, complaint):
    with pytest.raises(ValueError, match=complaint):
        convert(tmp_path, text, 1, statistic)


@pytest.mark.parametrize(
    ("statistic", "text", "value"),
    [
        ("mean", "loss,weight\n1,70\n2,90", 1.5),
        ("weighted_mean", "loss,weight\n1,2\n2,1", 4 / 3),
        ("perplexity", "loss,weight\n1,2\n2,1", math.exp(4 / 3)),
        ("rmse", "Target;Prediction\n0;0,1\n0;0,2", math.sqrt(0.025)),
        ("auc", "target,prediction\nTrue,2\nFalse,2\nFalse,1", 0.75),
        ("macro_f1", "target,prediction\ncat,cat\ncat,1\n1.0,1", 2 / 3),
    ],
)
def test_statistic_replaces_the_rounded_metric(tmp_path, statistic, text, value):
    convert(tmp_path, text, round(value, 2), statistic)
    stored = json.loads((tmp_path / "metrics.jsonl").read_text())
    assert stored["loss"] == pytest.approx(value, rel=1e-12)


def test_rows_pair_only_with_the_same_groups(tmp_path):
    first, shuffled, regrouped = (
        convert(tmp_path, f"id,group,loss\n{rows}", 1)
        for rows in (
            "1,a,1\n2,a,1\n3,b,1",
            "3,b,1\n1,a,1\n2,a,1",
            "1,a,1\n2,b,1\n3,b,1",
        )
    )
    assert first == shuffled
    assert (first["count"], first["groups"]) == (3, 2)
    assert first["ids"] != regrouped["ids"]
