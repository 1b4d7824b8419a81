"""Generates chains of ``annotate``, ``values``, ``filter`` and ``order_by`` for a model ``M``, as source text.

The rules avoid what the manual lists as differing from PostgreSQL. Orders say where None goes, no divisor is zero, and
``Greatest`` gets no None. A ``Trunc`` of a datetime is never compared with another datetime.

A ``score`` and a ``label`` are computed from ``stars`` and ``login``, and meet any value.
"""

import random
import re

FIELDS: dict[str, list[str]] = {
    "int": ["n", "m"],
    "money": ["price", "fee"],
    "text": ["s", "t"],
    "bool": ["on"],
    "day": ["day"],
    "moment": ["at"],
    "clock": ["start", "end"],
    "span": ["took"],
    "cents": ["cents"],
    "tag": ["tag"],
    "json": ["data"],
    "stars": ["stars"],
    "login": ["login"],
    "options": ["options"],
}
"""The model's fields, by the type of their values."""

LITERALS: dict[str, list[str]] = {
    "int": ["-3", "0", "1", "2", "7"],
    "money": ["Decimal('49.95')", "Decimal('19.99')", "Decimal('0.10')", "Decimal('-1.50')", "Decimal('4')"],
    "real": ["0.5", "1.0", "-1.5", "2.25"],
    "text": ["''", "'a'", "'ab'", "'b a'", "'null'"],
    "bool": ["True", "False"],
    "day": ["date(2023, 12, 31)", "date(2024, 1, 1)", "date(2024, 3, 1)", "date(2024, 3, 31)", "date(2024, 11, 3)"],
    "moment": [f"datetime.combine(<a day>, time({hour}, 30), UTC)" for hour in (0, 9, 23)],
    "clock": ["time(0, 0)", "time(9, 0)", "time(17, 30, 15)"],
    "span": ["timedelta(0)", "timedelta(hours=9)", "timedelta(days=-1)"],
    "cents": ["Decimal('0.05')", "Decimal('1.00')", "Decimal('2.50')"],
    "tag": ["'a'", "'b'", "'ab'"],
    "json": [
        "{}", "{'amount': <a int>, 'theme': None}", "{'amount': None, 'theme': <a text>}",
        "{'amount': <a int>, 'due': <a day>, 'in': {'due': <a day>}}", "{'theme': <a text>, 'cost': <a money>}",
        "{'tags': [<a tag>, <a int>, [<a tag>], {'b': 1}]}", "{'tags': <a tag>}", "{'tags': {<a tag>: 1}}",
    ],
    "stars": ["1", "2", "4", "5"],
    "score": ["-1", "0", "3", "5", "6", "9"],
    "login": ["'ada'", "'Bob'", "' eve'"],
    "options": ["Options(<a bool>, <a int>)"],
    "item": ["<a int>", "<a text>", "<a day>", "<a money>"],
}  # fmt: skip
"""Plain values, by their type. ``<a day>`` stands for one, and ``<maybe day>`` for one or None."""

EXPRESSIONS: dict[str, list[str]] = {
    "int": [
        "(<int> + <int>)", "(<int> * <a int>)", "Abs(<int>)", "Coalesce(<int>, <a int>)", "Length(<text>)",
        "NullIf(<int>, <a int>)", "Least(Coalesce(<int>, 0), Coalesce(<int>, 1))", "Extract(<moment>, <part>)",
        "ExtractYear(<day>)", "ExtractHour(<moment>)", "ExtractMinute(<clock>)", "Case(When(<q>, then=<int>), default=<int>)",
        "Cast(KT('data__amount'), IntegerField())", "Value(<a int>)",
        "(Cast(<int>, IntegerField()) / 2)",  # PostgreSQL's Extract gives a decimal, which would keep its fraction
    ],
    "money": [
        "(<money> + <money>)", "(<money> * <int>)", "(<money> - <a money>)", "Abs(<money>)", "Round(<money>, 1)",
        "Coalesce(<money>, <a money>)", "Case(When(<q>, then=<money>), default=<money>)", "Floor(<money>)",
        "ExpressionWrapper(<money> * 2, DecimalField(max_digits=12, decimal_places=2))",
        "Cast(<money>, DecimalField(max_digits=12, decimal_places=1))",
        "Cast(KT('data__cost'), DecimalField(max_digits=12, decimal_places=2))",
    ],
    "real": ["(<int> * 0.5)", "Cast(<int>, FloatField())", "(<real> + <a real>)", "Coalesce(<real>, <a real>)", "Mod(<int>, 3)"],
    "text": [
        "Upper(<text>)", "Concat(<text>, Value('-'), <text>, output_field=TextField())", "Left(<text>, 1)",
        "Coalesce(<text>, Value(<a text>), output_field=TextField())", "Cast(<int>, TextField())", "Cast(<day>, TextField())",
        "Cast(<period>, TextField())", "Left(Cast(<moment>, TextField()), 19)", "Cast(KT('data__theme'), TextField())",
        "Cast(<text>, CharField(max_length=1))", "Cast(<tag>, TextField())",
    ],
    "bool": [
        "ExpressionWrapper(<q>, BooleanField())",
        "GreaterThan(<int> + 0, <a int>)",  # the ORM would not group by a comparison of two plain values
        "LessThanOrEqual(<money>, 19.99)",
    ],
    "day": [
        "TruncDate(<moment>)", "Cast(<moment>, DateField())", "Cast(<period>, DateField())", "Coalesce(<day>, <a day>)",
        # Without Cast, these two are datetimes inside PostgreSQL.
        "Cast(Trunc(<day>, <unit>), DateField())", "Cast(Trunc(<moment>, <unit>, DateField()), DateField())",
    ],
    "moment": ["(<moment> + <span>)", "Coalesce(<moment>, <a moment>)", "Least(Coalesce(<moment>, Now()), <a moment>)"],
    "period": ["Trunc(<moment>, <unit>)", "TruncHour(<moment>)", "TruncDay(<moment>, tzinfo=ZoneInfo('Asia/Tokyo'))"],
    "clock": ["TruncTime(<moment>)", "Cast(<period>, TimeField())", "TruncHour(<clock>)", "Coalesce(<clock>, <a clock>)"],
    "span": ["(<clock> - <clock>)", "(<moment> - <moment>)", "(<day> - <day>)", "(<span> + <span>)", "(Now() - Now())"],
    "cents": [
        "Coalesce(<cents>, <cents>)", "Abs(<cents>)", "Sign(<cents>)", "Case(When(<q>, then=<cents>), default=<cents>)",
        "ExpressionWrapper(<cents> * 2, CentsField())", "Coalesce(<cents>, Value(<a cents>, CentsField()))",
    ],
    "tag": ["Lower(<tag>)", "RTrim(<tag>)", "Coalesce(<tag>, <tag>)", "Concat(<tag>, <tag>)", "Case(When(<q>, then=<tag>))"],
    "json": ["Coalesce(<json>, <json>)", "Case(When(<q>, then=<json>), default=<json>)"],
    "parsed": [
        "Cast(Cast('data', TextField()), JSONField())", "Cast(Cast(<int>, TextField()), JSONField())",
        "Cast(Concat(Value('[\"'), 's', Value('\", null]'), output_field=TextField()), JSONField())",
    ],
    "score": [
        "Coalesce('stars', <a score>)", "Abs(<score>)", "Sign(<score>)", "Greatest(Coalesce('stars', 0), <a score>)",
        "Case(When(<q>, then='stars'), default=<a score>)", "ExpressionWrapper(F('stars') * 2, StarsField())",
    ],
    "label": [
        "Upper('login')", "Concat(<label>, Value(' in Rome', TextField()))", "LTrim(<label>)", "Reverse(<label>)",
        "Replace('login', Value('a', TextField()), Value('A', TextField()))", "Coalesce(<label>, 't')",
    ],
    "item": ["F('data__amount')", "F('data__theme')", "F('data__due')", "F('data__in__due')", "F('data__cost')"],
}  # fmt: skip
"""By the type of their values. ``<day>`` stands for a field, an annotation or another expression."""

AGGREGATES: dict[str, list[str]] = {
    "int": ["Count('pk')", "Count('*')", "Count(<text>, distinct=True)", "Sum(<int>)", "Count('pk', filter=<q>)", "Min(<int>)"],
    "money": [
        "Sum(<money>)", "Max(<money>)", "Min(<money>, default=19.99)", "Sum(<money>, filter=<q>, default=0)",
        "Round(Avg(<money>), 2)", "(Max(<money>) - Min(<money>))",
    ],
    "real": ["Sum(<real>)", "Avg(<int>)"],
    "text": ["Max(<text>)"],
    "day": ["Min(<day>)", "Cast(Max(<period>), DateField())"],
    "moment": ["Max(<moment>)"],
    "clock": ["Min(<clock>)"],
    "span": ["Sum(<span>)", "Max(<span>)"],
    "cents": ["Sum(<cents>)", "Max(<cents>)", "Sum(<cents>, filter=<q>, default=<a cents>)"],
    "tag": ["Min(<tag>)", "Max(<tag>, filter=<q>, default=<a tag>)"],
    "score": ["Sum('stars')", "Max('stars')", "Sum(<score>)", "Min('stars', filter=<q>, default=<a score>)"],
    "label": ["Max('login')", "Min(<label>)"],
}  # fmt: skip

LOOKUPS: dict[str, list[str]] = {
    "int": ["__<cmp>=<a int>", "__<cmp>=<int>", "__in=[<a int>, '1']", "__gte=<a real>", "__range=(0, <a int>)"],
    "money": [
        "__<cmp>=<a money>", "__<cmp>=float(<a money>)", "__in=[49.95, 19.99]", "__range=(19.99, 49.95)", "__<cmp>=<money>",
    ],
    "real": ["__<cmp>=<a real>", "__<cmp>=<a int>"],
    "text": ["__<cmp>=<a text>", "__startswith=<a text>", "__contains='-01'", "__in=[<a text>, 1]", "__<cmp>=<text>"],
    "bool": ["=<a bool>"],
    "day": ["__<cmp>=<a day>", "__<cmp>=str(<a day>)", "__year=2024", "__month__<cmp>=3", "__<cmp>=<day>", "__<cmp>=<period>"],
    "moment": ["__<cmp>=<a moment>", "__date__<cmp>=<a day>", "__year=2024", "__hour__<cmp>=9", "__lt=Now()", "__<cmp>=<day>"],
    "period": ["__<cmp>=<day>"],
    "clock": ["__<cmp>=<a clock>", "__<cmp>='09:00'", "__<cmp>=<clock>"],
    "span": ["__<cmp>=<a span>"],
    "cents": ["__<cmp>=<a cents>", "__in=[<a cents>, <a cents>]", "__range=(<a cents>, Decimal(3))"],
    "tag": ["__<cmp>=<a tag>", "__in=[<a tag>, <a tag>]", "__contains=<a tag>", "__in=M.objects.filter(n=<a int>).values('tag')"],
    "json": [
        "=<a json>", "__due=<a day>", "__in__due__in=[<a day>, <a day>]", "__cost=<a money>", "__contains={'due': <a day>}",
        "__theme=None", "__theme=Value(None, JSONField())", "__theme__icontains='U'", "__has_key='due'", "__amount=<a int>",
        "__tags__has_key=<a tag>", "__tags__has_keys=[<a tag>, <a tag>]", "__tags__has_any_keys=[<a tag>, '1']",
    ],
    "parsed": ["=<a int>", "__amount=<a int>", "__has_key=<a text>"],
    "stars": ["__<cmp>=<a stars>"],
    "score": ["__<cmp>=<a score>", "__<cmp>=str(<a score>)", "__in=[<a score>, <a score>]", "__range=(0, <a score>)"],
    "login": ["__<cmp>=<a login>"],
    "label": ["__<cmp>=<a login>", "__contains='R'"],
    "options": [
        "=<a options>", "__is_public=<a bool>", "__photos__<cmp>=<a int>", "__photos__in=[<a int>, <a int>]",
        "__has_key='photos'", "__contains={'photos': <a int>}",
    ],
    "item": ["=<a item>", "__in=[<a item>, <a item>]", "=Value(None, JSONField())"],
}  # fmt: skip
"""What may follow the name of a value, by its type."""

WORDS: dict[str, list[str]] = {
    "cmp": ["exact", "gt", "gte", "lt", "lte"],
    "part": ["'year'", "'month'", "'day'", "'iso_week_day'"],
    "unit": ["'year'", "'quarter'", "'month'", "'week'", "'day'"],
    "slice": ["[:1]", "[:4]", "[2:7]", "[3:]"],
}
VALUES = (
    "n=<a int>, m=<maybe int>, price=<a money>, fee=<maybe money>, s=<a text>, t=<maybe tag>, "
    "on=<a bool>, day=<a day>, at=<maybe moment>, start=<a clock>, end=<maybe clock>, took=<a span>, "
    "cents=<maybe cents>, tag=<a tag>, data=<a json>, stars=<maybe stars>, login=<a login>, options=<a options>"
)
ADD_ZONES = (
    "M.objects.filter(pk__lte=3).update(start=time(9, tzinfo=UTC), end=time(1, tzinfo=timezone(timedelta(hours=5))))"
)
"""A statement that gives some times of day a zone, which SQLite would refuse."""
UNORDERED = ("json", "item", "parsed", "options")
"""Databases have their own ways to sort JSON."""

Names = dict[str, str]
"""The types of fields and annotations, by name."""
FIELD_TYPES: Names = {name: kind for kind, names in FIELDS.items() for name in names}


class Chain:
    """One query set, which grows by a method at a time.

    Attributes:
        plain: the names that have a value for each object.
        totals: the names that have a value for each group.
        selected: the names in each result.
        constants: the annotations that are a plain ``Value``.
        is_one_group: whether the last aggregate found nothing to group by.
    """

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.text = "M.objects.all()"
        self.plain = dict(FIELD_TYPES)
        self.totals: Names = {}
        self.selected = dict(FIELD_TYPES)
        self.constants: set[str] = set()
        self.has_values = False
        self.is_one_group = False

    def fill(self, template: str, names: Names, depth: int = 1) -> str:
        """Replace each ``<rule>`` of a template. Expressions refer to ``names``, and are nested ``depth`` times."""
        return re.sub(r"<([a-z ]+)>", lambda found: self._part(found[1], names, depth), template)

    def _part(self, rule: str, names: Names, depth: int) -> str:
        choice = self.chance.choice
        if rule in WORDS:
            return choice(WORDS[rule])
        if rule.startswith("a "):
            return self.fill(choice(LITERALS[rule.removeprefix("a ")]), names)
        if rule.startswith("maybe "):
            return "None" if self.chance.random() < 0.25 else self._part(rule.replace("maybe", "a"), names, depth)
        if rule == "q":
            return self._condition(names, depth - 1)
        fitting = [name for name, kind in names.items() if kind == rule]
        if fitting and (depth <= 0 or self.chance.random() < 0.5):
            return f"F('{self._recent(fitting)}')"
        # The first expression of a type leads back to fields, so the nesting ends.
        template = choice(EXPRESSIONS[rule]) if depth > 0 else EXPRESSIONS[rule][0]
        return self.fill(template, names, depth - 1)

    def _recent(self, names: list[str]) -> str:
        """Choose a name, and prefer annotations."""
        annotations = [name for name in names if name not in FIELD_TYPES]
        return self.chance.choice(annotations if annotations and self.chance.random() < 0.7 else names)

    def _condition(self, names: Names, depth: int) -> str:
        if depth > 0 and self.chance.random() < 0.3:
            return self.fill(self.chance.choice(["(<q> | <q>)", "(<q> & <q>)", "~<q>"]), names, depth)
        name = self._recent(list(names))
        lookup = "__isnull=<a bool>" if self.chance.random() < 0.1 else self.chance.choice(LOOKUPS[names[name]])
        return self.fill(f"Q({name}{lookup})", names, 0)

    def _new_name(self) -> str:
        return f"x{len(self.plain) + len(self.totals) - len(FIELD_TYPES)}"

    # ------------------------------------------------------------------------------------------- methods

    def annotate(self) -> None:
        kind = self.chance.choice(list(EXPRESSIONS))
        expression = self.fill(self.chance.choice(EXPRESSIONS[kind]), self.plain | self.totals)
        uses_total = any(re.search(rf"\b{name}(\b|__)", expression) for name in self.totals)
        self._add(self.totals if uses_total else self.plain, kind, expression)

    def annotate_total(self) -> None:
        kind = self.chance.choice(list(AGGREGATES))
        self._add(self.totals, kind, self.fill(self.chance.choice(AGGREGATES[kind]), self.plain))

    def _add(self, names: Names, kind: str, expression: str) -> None:
        name = self._new_name()
        names[name] = kind
        if expression.startswith("Value("):
            self.constants.add(name)
        if names is self.totals:
            self.is_one_group = self.selected.keys() <= self.totals.keys() | self.constants
        if self.chance.random() < 0.1:
            self.text += f".alias({name}={expression})"
        else:
            self.text += f".annotate({name}={expression})"
            self.selected[name] = kind

    def values(self) -> None:
        available = FIELD_TYPES | self.selected
        pool = list(self.selected if self.chance.random() < 0.8 else available)
        names = [self._recent(pool) for _ in range(self.chance.randint(1, 3))]
        self.selected = {name: available[name] for name in names}
        self.has_values = True
        self.text += f".{self.chance.choice(['values', 'values_list'])}({', '.join(map(repr, self.selected))})"

    def group(self) -> None:
        self.values()
        self.annotate_total()

    def filter(self) -> None:
        method = self.chance.choice(["filter", "filter", "exclude"])
        self.text += f".{method}({self._condition(self.plain | self.totals, 2)})"

    def order_by(self) -> bool:
        """Order by everything that is selected, and perhaps by more. Returns False if that leaves ties."""
        sorts = [f"F('{name}')" for name, kind in self.selected.items() if kind not in UNORDERED]
        is_total = len(sorts) == len(self.selected)
        self.chance.shuffle(sorts)
        if self.chance.random() < 0.4:
            # PostgreSQL would take a bare number for the position of a column.
            template = self.chance.choice(["(<int> + 0)", "<money>", "<text>", "<day>", "<bool>"])
            sorts.insert(0, self.fill(template, self.plain | self.totals))
        if not self.has_values:
            sorts = [*sorts[:2], "F('pk')"]
        directions = ["asc(nulls_first=True)", "desc(nulls_last=True)", "asc(nulls_last=True)"]
        self.text += f".order_by({', '.join(f'{sort}.{self.chance.choice(directions)}' for sort in sorts)})"
        return is_total or not self.has_values

    # ------------------------------------------------------------------------------------------- statements

    def read(self) -> str:
        """Return a statement that reads. ``bag()`` ignores the order."""
        steps = [self.annotate, self.annotate, self.filter, self.filter, self.group, self.values, self.annotate_total]
        for _ in range(self.chance.randint(1, 5)):
            self.chance.choice(steps)()
        if self.has_values and self.chance.random() < 0.2:
            self.text += ".distinct()"
        is_ordered = self.chance.random() < 0.5 and self.order_by()
        is_sliced = is_ordered and self.chance.random() < 0.5
        if is_sliced:
            self.text += self.fill("<slice>", {})
        ending = self.chance.random()
        if ending < 0.15:
            return f"{self.text}.count()"
        if ending < 0.3 and is_sliced and self.has_values:  # another field would divide the groups, and leave ties
            return f"{self.text}.aggregate(y=Count('{self.chance.choice(list(self.selected))}', distinct=True))"
        if ending < 0.3:
            totals = self.chance.choice(list(AGGREGATES.values()))
            return f"{self.text}.aggregate(y={self.fill(self.chance.choice(totals), FIELD_TYPES | self.selected)})"
        return self.text if is_ordered else f"bag({self.text})"

    def write(self) -> str:
        """Return a statement that updates some objects, and reads all."""
        for _ in range(self.chance.randint(0, 2)):
            self.chance.choice([self.annotate, self.filter])()
        change = self.chance.choice(
            ["m=<int>", "fee=<money>", "day=Coalesce(<day>, 'day')", "end=<clock>", "cents=<cents>", "data=<a json>",
             "day=TruncMonth(Coalesce(<moment>, <a moment>))", "t=Left(<text>, 9)", "at=<moment>"]
        )  # fmt: skip
        return f"[{self.text}.update({self.fill(change, self.plain, 2)}), M.objects.order_by('pk')]"


def creation(chance: random.Random, pk: int) -> str:
    """Return a statement that creates an object."""
    return f"M.objects.create(pk={pk}, {Chain(chance).fill(VALUES, {})}).pk"


def statement(chance: random.Random) -> str:
    """Return a random statement."""
    chain = Chain(chance)
    if chance.random() < 0.1:
        return chain.write()
    text = chain.read()
    selects_total = ".aggregate(" not in text and not chain.selected.keys().isdisjoint(chain.totals)
    if chain.is_one_group and not selects_total:
        return (
            "M.objects.count()"  # the ORM's SQL would have neither an aggregate nor GROUP BY, and so forget the group
        )
    return text
