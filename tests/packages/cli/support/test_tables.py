"""The layout of tables."""

import cProfile
import pstats

from raftd.cli.support.tables import format_table, print_table


def test_columns_are_aligned_by_their_width_on_a_terminal():
    rows = [(7, "日本語", "a\x1b[0m"), (1234, "two\nlines", "")]
    assert format_table(("id", "body", "error"), rows, ["id"], 80) == [
        "  id body   error",
        "   7 日本語 a?[0m",
        "1234 two\n     lines",
    ]


def test_the_widest_column_is_wrapped_and_loses_no_text():
    rows = [("mail", "no such user: " + "x" * 20)]
    assert format_table(("tube", "error"), rows, [], 20)[1].split("\n") == [
        "mail no such user:",
        "     " + "x" * 15,
        "     " + "x" * 5,
    ]


def test_gaps_shrink_before_a_word_is_broken():
    rows = [("shop.send_invoice", 1, "9ms/27ms")]
    assert format_table(("tube", "blocked", "run"), rows, [], 34, gap=3) == [
        "tube              blocked run",
        "shop.send_invoice 1       9ms/27ms",
    ]


def test_a_table_with_a_rule_has_margins(capsys):
    print_table(("tube", "ready"), [("mail", 3)], ["ready"], has_rule=True)
    assert capsys.readouterr().out == f"\n  tube   ready\n {'─' * 14}\n  mail       3\n\n"


def test_a_cell_takes_few_calls(capsys):
    print_table("ab", [])  # imports Rich
    with cProfile.Profile() as profile:
        print_table("abcde", [range(5)] * 200)
    assert pstats.Stats(profile).total_calls < 40 * 1_000
