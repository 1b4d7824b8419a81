"""The scan of SQL text for the tables that it reads and writes."""

import pytest

from django_keyspace.backend.tagging.tables import Scanner, Table, plain_name


def tags(letters: str) -> frozenset[str]:
    return frozenset(letters)


SCANNER = Scanner(
    {
        "item": Table(tags("i"), frozenset({"views", "seen"})),
        "item_topics": Table(tags("t")),
        "order": Table(tags("o")),
        "price list-2": Table(tags("p")),
        "shelf": Table(tags(""), cascades=tags("o"), dependents=tags("io")),
        "visit": Table(tags("")),
    }
)


@pytest.mark.parametrize(
    ("sql", "reads"),
    [
        ('SELECT "item"."updated_at", "item"."delete" FROM "item"', "i"),
        ("select * from public.ITEM_TOPICS order  by 1", "t"),
        ('(SELECT 1 FROM `order`) UNION (SELECT 1 FROM "price list-2")', "op"),
        ("SELECT price, list FROM items", ""),
        ("SELECT 1 FROM item FOR UPDATE OF item", "i"),
        ("SELECT 1 FROM item FOR NO KEY UPDATE", "i"),
        ("SELECT replace(a, 'x;', 'delete') FROM item; -- then update it", "i"),
        ("/* update */ WITH x AS (SELECT 1 FROM item) SELECT * FROM x", "i"),
        (r"SELECT 1 FROM item WHERE a LIKE %s ESCAPE '\' AND b = 'delete'", "i"),
        (r"SELECT $$; delete $$, E'\'; delete', $1, a$b$ FROM item", "i"),
        ("EXPLAIN SELECT 1 FROM item", "i"),
        ("INSERT INTO visit SELECT * FROM item", "i"),
        ('SAVEPOINT "s1_x1"', ""),
    ],
)
def test_statements_that_invalidate_nothing(sql: str, reads: str) -> None:
    assert SCANNER.scan(sql) == (tags(reads), tags(""))


@pytest.mark.parametrize(
    ("sql", "reads", "writes"),
    [
        ('INSERT INTO "order" ("item") SELECT id FROM item_topics', "it", "o"),
        ('INSERT OR IGNORE INTO "item_topics" VALUES (%s)', "", "t"),
        ('-- it\'s a comment\nupdate only "shop"."price list-2" as p set n = (select 1 from item);', "i", "p"),
        ("DELETE FROM `item` WHERE id IN (SELECT id FROM item_topics)", "t", "i"),
        ("DELETE FROM shelf", "", "o"),
        ("UPDATE shelf SET n = 1", "", ""),
        ("UPDATE IGNORE item SET n = 1", "i", "i"),
        ("DELETE FROM 'item' WHERE n = 1", "i", "i"),
        ("UPDATE visit, item SET item.n = 1", "i", "i"),
        ("UPDATE visit JOIN item ON true SET item.n = 1", "i", "i"),
        ("DELETE FROM visit, item USING visit JOIN item", "i", "i"),
        ("INSERT OR REPLACE INTO shelf VALUES (1)", "", "o"),
        ("WITH gone AS (DELETE FROM item RETURNING *) SELECT * FROM gone", "i", "i"),
        ("EXPLAIN ANALYZE UPDATE item SET n = 1", "i", "i"),
        ("INSERT INTO visit VALUES (1); DELETE FROM item", "i", "i"),
        ("WITH a AS (SELECT $$it's$$) UPDATE item SET n = $$it's$$", "i", "i"),
        ("INSERT INTO visit VALUES ($x$ $$ -- $x$); DELETE FROM item", "i", "i"),
        (r"INSERT INTO visit VALUES (E'it\'s'); UPDATE item SET n = E'a''\''", "i", "i"),
        ("/* /* old */ SELECT it's */ UPDATE item SET n = 'a'", "i", "i"),
        ("DO $$ BEGIN DELETE FROM item; END $$", "i", "i"),
        ("DELETE FROM ONLY (item)", "i", "i"),
        ('DELETE FROM U&"item"', "i", "i"),
        ("INSERT INTO main.[item] VALUES (1)", "i", "i"),
        ("MERGE INTO item USING item_topics ON true WHEN MATCHED THEN DELETE", "it", "it"),
        ("ALTER TABLE item ADD n int DEFAULT 1", "i", "i"),
        ("TRUNCATE shelf CASCADE", "", "io"),
    ],
)
def test_writes(sql: str, reads: str, writes: str) -> None:
    assert SCANNER.scan(sql) == (tags(reads), tags(writes))


@pytest.mark.parametrize(
    ("assignments", "writes"),
    [
        ('"views" = ("item"."views" + %s) WHERE "item"."id" IN (%s, %s)', ""),
        ("VIEWS = coalesce(max(views, 1), 0), seen = 'a, n = 1' RETURNING views, seen", ""),
        ("views = 1, n = 2", "i"),
        ("views = a IS DISTINCT FROM b, n = 2", "i"),
        ("views = length('('), n = length(')')", "i"),
        (r"views = length(E'\''), n = E'\''", "i"),
        ("views = 1, (n, seen) = (1, 2)", "i"),
        ("n = views", "i"),
    ],
)
def test_only_an_update_of_excluded_columns_alone_invalidates_nothing(assignments: str, writes: str) -> None:
    assert SCANNER.scan(f'UPDATE "item" SET {assignments}').writes == tags(writes)


def test_a_table_in_a_schema_has_a_plain_name() -> None:
    assert {plain_name(name) for name in ("Item", '"shop"."item"', 'shop"."item', "`shop`.`item`")} == {"item"}
