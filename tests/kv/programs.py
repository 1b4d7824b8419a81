"""Generates statements for a model ``M`` as source text, so that a failure shows what to type.

The values avoid what docs/start/models.md lists as differing from SQLite: case in ``contains``, and inexact decimals.
They also keep wildcards out of expressions after ``iexact``, which the ORM does not escape on SQLite.
"""

import random
import re

RULES: dict[str, list[str]] = {
    "int": ["-3", "0", "1", "2", "3", "7"],
    "word": ["''", "'a'", "'ab'", "'b a'", "' b'", "'c%'", "'a_'"],
    "code": [f"'k{number}'" for number in range(40)] + ["None"] * 8,
    "id": [str(number) for number in range(1, 25)],
    "money": ["Decimal('0.25')", "Decimal('-1.50')", "Decimal('4')"],
    "bool": ["True", "False"],
    "day": ["date(2023, 12, 31)", "date(2024, 1, 1)", "date(2024, 2, 29)", "date(2024, 11, 3)"],
    "moment": [f"datetime.combine(<day>, time({hour}, 30), UTC)" for hour in (0, 9, 23)],
    "json": ["{}", "{'a': <int>}", "{'a': <int>, 'b': {'c': <word>}}", "{'l': [<int>, 2]}", "{'z': None}"],
    "int?": ["<int>", "<int>", "None"],
    "word?": ["<word>", "<word>", "None"],
    "moment?": ["<moment>", "<moment>", "None"],
    "values": [
        "n=<int>, m=<int?>, s=<word>, t=<word?>, price=<money>, on=<bool>, day=<day>, at=<moment?>, data=<json>, "
        "mail=<word>.upper()"
    ],
    "field": ["n", "m", "s", "t", "code", "price", "on", "day", "at", "mail"],
    "cmp": ["exact", "gt", "gte", "lt", "lte"],
    "like": ["contains", "icontains", "startswith", "istartswith", "endswith", "iexact"],
    "part": ["year", "month", "day", "week", "week_day", "iso_week_day", "iso_year", "quarter"],
    "period": ["'year'", "'month'", "'week'", "'day'"],
    "-": ["", "-"],
    "number": ["F('n')", "F('m')", "Value(<int>)"] * 4 + [
        "(<number> + <number>)", "(<int> - <number>)", "(<number> * <int>)", "(<number> / <number>)", "(<number> % 3)",
        "(-<number>)", "Abs(<number>)", "Sign(<number>)", "Length(<text>)", "Coalesce(<number>, <int>)", "F('n').bitand(6)",
        "Greatest(<number>, <number>)", "NullIf(<number>, <int>)", "Extract('at', '<part>')", "StrIndex(<text>, Value('a'))",
        "Case(When(<q>, then=<number>), default=<int?>)", "Cast(F('price') * 4, IntegerField())", "F('day__month')",
    ],
    "text": ["F('s')", "F('t')", "Value(<word>)"] * 4 + [
        "Lower(Upper(<text>))", "Concat(<text>, Value('-'), <text>)", "Substr(<text>, 2)", "Left(<text>, 1)", "Trim(<text>)",
        "Right(<text>, 2)", "Replace(<text>, Value('a'), Value('bb'))", "Reverse(<text>)", "Cast(<number>, CharField())",
        "LPad(<text>, 2, Value('x'))", "RPad(<text>, 4, Value('xy'))", "Coalesce(<text>, <text>)",
    ],
    "any": ["<number>", "<text>"] * 5 + [
        "F('price') * <number>", "<number> / 2.0", "Round(<number> / 2.0)", "Ceil('price')", "Floor(<number> / 4.0)",
        "Trunc('at', <period>)", "TruncQuarter('day')", "TruncDate('at')", "TruncTime('at')", "F('at') + timedelta(days=<int>)",
        "F('at') - Value(<moment>)", "F('day') - Value(<day>)", "~F('on')", "GreaterThan(<number>, <int>)", "F('data__a')",
        "ExpressionWrapper(Q(m__<cmp>=<int>) | Q(t=<word>), BooleanField())", "KT('data__b__c')", "F('n') ** 2",
        "Cast('at', DateField())", "ExpressionWrapper(<number> * 1.5, IntegerField()) * 2",
        "ExpressionWrapper(F('n'), FloatField()) / 2",
    ],
    "lookup": ["n__<cmp>=<int>", "m__<cmp>=<int>", "s__<cmp>=<word>", "on=<bool>", "pk__<cmp>=<id>"] * 3 + [
        "n__<cmp>=1.5", "n__<cmp>='2'", "m__<cmp>=<number>", "t__<cmp>=<text>", "t__<like>=<word>", "s__<like>=<word>",
        "s__<like>=Left('t', 1)", "n__<like>=<int>", "t__regex='^a.'", "<field>__isnull=<bool>", "code=<code>", "t=<word?>",
        "code__in=[<code>, 'k1']", "m__in=[<int?>, <int>]", "n__in=[F('m'), 1]", "pk__in=[]", "m__range=(<int>, <int>)",
        "price__<cmp>=<money>", "price__<cmp>=F('n')", "day__<cmp>=<day>", "at__<cmp>=<moment>", "at__date__<cmp>=<day>",
        "at__year__<cmp>=2024", "day__year=2023", "at__<part>__<cmp>=3", "at__hour__gt=<int>", "at__lt=Now()",
        "mail__<cmp>=<word>.upper()", "mail__in=['A', 'AB']", "data__a__<cmp>=<int>", "data__b__c=<word>", "data__l__0=<int>",
        "data__has_key='a'", "data__has_keys=['a', 'b']", "data__has_any_keys=['l', 'b']", "data__z__isnull=<bool>", "data={}",
        "m__in=<set>.values('n')", "n__in=<set>.values_list('m', flat=True)", "pk__in=<set>",
        "s__in=Table.objects.filter(n=<int>).values('s')", "n=M.objects.order_by('pk').values('m')[:1]",
    ],
    "q": ["Q(<lookup>)"] * 7 + ["(<q> | <q>)", "(<q> | <q>)", "(<q> & <q>)", "~<q>", "(Q(n=<int>) ^ Q(m__gt=<int>))"],
    "set": ["M.objects.filter(<q>)"] * 4 + [
        "M.objects.all()", "M.objects.exclude(<q>)", "<set>.filter(<q>)", "(<set> | <set>)", "(<set> & <set>)",
    ],
    "sort": ["'<-><field>'"] * 4 + ["(<any>).desc()", "F('m').asc(nulls_last=True)", "F('t').desc(nulls_first=True)"],
    "ordered": ["<set>.order_by(<sort>, '<->pk')", "<set>.order_by(<sort>, <sort>, '<->id')", "<ordered>.reverse()"],
    "slice": ["", "[:1]", "[:3]", "[2:5]", "[4:]", "[1:9][2:4]", "[3:3]"],
    "indexed": ["n", "m", "s", "price", "on", "day", "at", "mail", "code"],
    "covered": ["M.objects.order_by('<-><indexed>', '<->pk')"] * 3 + [
        "M.objects.order_by('<->pk')", "M.objects.filter(pk__<cmp>=<id>).order_by('<->pk')",
        "M.objects.filter(on=<bool>).order_by('<->pk')", "M.objects.filter(m__isnull=<bool>).order_by('<->m', '<->pk')",
        "M.objects.filter(n__<cmp>=<int>).order_by('<->n', '<->pk')", "M.objects.order_by('<->s', '<->m', '<->pk')",
        "M.objects.order_by('<-><indexed>', '<-><indexed>', '<->pk')",
        "M.objects.filter(<narrow>, on=<bool>).order_by('<-><indexed>', '<-><indexed>', '<->pk')",
        "M.objects.filter(on=<bool>, n=<int>).order_by('<-><indexed>', '<->pk')",
        "M.objects.filter(<narrow>).order_by('<->pk')",
        "M.objects.filter(n__in=[<int>, <int>, 1]).order_by('<->n', <sort>, '<->pk')",
        "M.objects.filter(s__in=[<word>, <word>, 'a'], m__<cmp>=<int>).order_by('<->s', '<->pk')",
    ],
    "narrow": [
        "Q(m__<cmp>=<int>)", "Q(m__in=[<int?>, <int>])", "Q(m__isnull=<bool>)", "Q(s=<word>, m__<cmp>=<int>)", "Q(on=<bool>)",
        "Q(pk__in=[<id>, <id>])", "Q(code=<code>)", "Q(at__year__<cmp>=2024)", "Q(at__date__<cmp>=<day>)",
        "Q(at__year=2024, at__month=<int>)", "Q(day__year=2024, day__month=2, day__day=29)", "Q(at__<cmp>=<moment>)",
        "Q(s__startswith=<word>)", "Q()", "Q()", "~<narrow>", "~<narrow>", "(<narrow> | <narrow>)", "(<narrow> & <narrow>)",
    ],
    "group": ["F('<indexed>')", "F('m')", "F('at__year')", "Trunc('at', <period>)", "TruncQuarter('day')", "F('at__month')"],
    "skipping": ["<covered>[<id>:][:3]", "<covered><slice>"] * 2 + [
        "f = '<indexed>'; <covered>.distinct().order_by('<->' + f).values_list(f, flat=True)<slice>",
        "<covered>.values('m', 's').distinct().order_by('<->s', '<->m')",
        "M.objects.filter(<narrow>)<slice>.@count()", "M.objects.exclude(<narrow>).@count()",
        "M.objects.filter(<narrow>).values(g=<group>).annotate(x=Count('pk')).order_by('<->g')",
        "M.objects.filter(<narrow>).values('s', 'm').annotate(x=Count('m'), y=Count('*')).order_by('s', 'm')",
        "M.objects.filter(<narrow>).datetimes('at', <period>)", "M.objects.filter(<narrow>).dates('day', <period>, 'DESC')",
    ],
    "total": [
        "Sum(<number>)", "Avg(<number>)", "Min('<field>')", "Max('<field>')", "Max(<text>)", "Count('*')",
        "Count('<field>', distinct=<bool>)", "Count('pk', filter=Q(m__<cmp>=<int>))", "Sum(F('price') * F('n'))",
        "Sum('m', default=0)", "Max('n') - Min('m')", "Sum(ExpressionWrapper(F('n') * 1.5, IntegerField()))",
        "Sum(Case(When(on=True, then='price'), default=0, output_field=IntegerField()))",
    ],
    "change": [
        "m=<number>", "n=<number>", "n=F('m'), m=F('n')", "t=Left(<text>, 5)", "s=<word?>", "code=<code>", "on=~F('on')",
        "price=F('price') + <money>", "at=<moment?>", "data=<json>", "mail='AB'", "n='many'", "day='never'",
    ],
    "one": ["M.objects.get(pk=<id>)"],
    "assign": ["m = <int?>", "n = <int?>", "code = <code>", "m = F('m') + <int>", "t = Upper(Value('1'))"],
    "read": ["<ordered><slice>"] * 4 + [
        "<ordered><slice>.@count()", "<ordered><slice>.@exists()", "<ordered>.@first()", "<set>.@last()", "<set>.@get()",
        "<set>.@latest('<field>', 'pk')", "<set>.@in_bulk([<id>, <id>])", "<set>.@contains(<one>)", "<ordered>[2]",
        "<ordered>.values('<field>', x=<any>)<slice>", "<ordered>.values_list(<any>, 'at__year')",
        "[o.x for o in <ordered>.annotate(x=<any>)]", "<ordered>.alias(x=<number>).filter(x__<cmp>=<int>)",
        "<ordered>.annotate(x=F('m') + 1).exclude(x__<cmp>=<int>).values()", "<ordered>.only('n', 's').defer('s')",
        "<set>.@aggregate(x=<total>, y=<total>)", "<ordered>[1:6].@aggregate(Sum('n'), Max('<field>'))",
        "<set>.values('m').annotate(x=<total>).order_by('<->x', 'm')<slice>",
        "<set>.values('s', 'on').annotate(x=Count('pk')).filter(x__gt=1).order_by('s', 'on')",
        "<set>.values(g=Trunc('at', <period>)).annotate(x=<total>).order_by('g')",
        "<set>.values('<field>').annotate(x=Sum('n')).@aggregate(Max('x'))", "<set>.values('<field>').distinct().@count()",
        "<set>.values_list('t', flat=True).distinct().order_by('<-><field>', 't')", "<set>.dates('day', <period>)",
        "<set>.datetimes('at', <period>, 'DESC')", "<one>.get_next_by_day()", "<one>.get_previous_by_day(on=True)",
        "[o.pk for o in Table.objects.filter(s__in=<set>.values('s')).order_by('pk')]",
    ],
    "write": ["<set>.@update(<change>)"] * 4 + [
        "M.objects.@create(<values>)", "M.objects.@create(id=<id>, code=<code>, <values>)",
        "<set>.filter(n=<int>, on=True).@delete()", "<one>.@delete()",
        "M.objects.@get_or_create(code=<code>, defaults=dict(<values>))",
        "M.objects.@update_or_create(pk=<id>, defaults=dict(<values>))",
        "len(M.objects.@bulk_create([M(id=<id>, code=<code>, <values>), M(id=<id>, code=<code>, <values>)], 1, <bool>))",
        "a = <one>; b = <one>; a.<assign>; b.<assign>; M.objects.@bulk_update([a, b], ['code', 'm'])",
        "a = <one>; a.m = 5; M.objects.@bulk_update([a], ['m']); a.n = 1; a.@save()",
        "a = <one>; a.<assign>; a.@save(); a.@refresh_from_db(); a",
        "a = <one>; a.<assign>; a.@save(update_fields=['m', 'code'])",
        "a = <one>; b = copy(a); b.pk = b.code = None; b.@save(); a.m = 4; a.@save(); [a, b]",
        "a = M.objects.only('n').get(pk=<id>); M.objects.update(t='a'); a.n = 2; a.@save()",
        "a = <one>; M.objects.filter(pk=a.pk).update(m=6); a.@refresh_from_db(fields=['m']); a.@save()",
        "a = <ordered>; len(a); a.@update(m=<int>); a",
        "M(pk=<id>).@delete()", "a = M(pk=<id>); a.<assign>; a.@save(update_fields=['m', 'code']); a._state.adding",
        "a = M(pk=<id>, state='old', <values>); a.@save(force_update=True); a.n = 4; a.@save()",
        "M.objects.@bulk_update([M(pk=<id>, m=<int?>), M(pk=99)], ['m'])",
        "a = M(pk=<id>); a.@refresh_from_db(); a.m = 3; a.@save(); a",
    ],
    "statement": ["<read>"] * 3 + ["<write>", "<skipping>"],
}  # fmt: skip
"""``<name>`` stands for one of a rule's texts. ``@`` marks a method that may be called through its async twin."""


def generate(chance: random.Random, rule: str) -> str:
    """Return a random text of a rule."""
    return re.sub(r"<([\w?-]+)>", lambda found: generate(chance, found[1]), chance.choice(RULES[rule]))
