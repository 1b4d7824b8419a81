"""Lists what works now, but would fail at the next failover, restart or connection.

Open connections and loaded files hide such faults from the leader, so this module compares the answers of all nodes.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import combinations
from typing import Final, NamedTuple

from django.conf import settings

from django_keyspace.backend.aliases import entry_config
from django_keyspace.exceptions import AuthenticationFailed, KeyspaceError, ProtocolError
from django_keyspace.node.settings.shared_settings import SHARED
from django_keyspace.operations.node_status import MemberStatus, NodeStatus
from django_keyspace.protocol.certificates import Validity, certificates_of, issuers_of, validity_of
from django_keyspace.protocol.security import Security, Tls
from django_keyspace.protocol.shared_secret import secrets_of
from django_keyspace.tools.cluster.alias_locations import needs_syncing_node
from django_keyspace.tools.cluster.diagnosis import (
    Answer,
    Answers,
    about_clusters,
    about_lone_voter,
    own_warnings,
    warnings_of,
    without_start_advice,
)
from django_keyspace.tools.cluster.node_client import ASK_TIMEOUT_MS, NodeGroup, ask_each
from django_keyspace.tools.cluster.node_durability import ask_durability
from django_keyspace.tools.output.tables import size

_HANDSHAKE_ERRORS: Final = (AuthenticationFailed, ProtocolError)
"""The errors of a node that runs, but has another secret or does not accept the certificates."""
_SEPARATE_STORES: Final = "LOCATION leads to separate stores"


class Risk(NamedTuple):
    """Something that would fail later.

    Attributes:
        nodes: the names of the nodes that it concerns; empty if it lies with the caller.
        message: what would fail, and the remedy.
    """

    nodes: tuple[str, ...]
    message: str


def risks_of(answers: Answers, group: NodeGroup, timeout_ms: int = ASK_TIMEOUT_MS) -> tuple[Risk, ...]:
    """Return the risks of a node or a cluster.

    Arguments:
        answers: the nodes' replies.
        group: the addresses and credentials with which the caller asked.
        timeout_ms: how long a node may take if it is asked again.
    """
    risks = [*_client_certificate_risks(group.security.tls), *_node_warning_risks(answers)]
    if separate := _separate_stores_risk(answers, group):
        # The other risks would treat one of the stores as the right one.
        risks.append(separate)
    # The rest concerns a cluster with a leader. Behind a load balancer, only a follower may have answered, so it is
    # enough that the most recent status names one.
    elif answers.freshest is not None and answers.freshest["leader"]:
        members = answers.freshest["members"]
        # With a log in etcd, no member is called a voter, but each can lead.
        voters = [member for member in members if member["role"] != "learner"]
        risks += _differing_setting_risks(answers, voters)
        risks += _handshake_risks(answers, members)
        risks += _secret_rotation_risks(answers, members, group, timeout_ms)
        risks += _unreachable_voter_risks(answers, voters, group)
        risks += _missing_link_risks(answers, voters)
        risks += _learner_risks(members)
        risks += _outdated_location_risks(answers, members, group)
    return tuple(dict.fromkeys(risks))  # two addresses may lead to one node


def durability_risks(aliases: Iterable[str], group: NodeGroup, timeout_ms: int = ASK_TIMEOUT_MS) -> tuple[Risk, ...]:
    """Return a risk for each alias that asks for synced writes in vain. This asks a node.

    Arguments:
        aliases: aliases that use the nodes of ``group``.
    """
    configs_to_check = {}
    for alias in aliases:
        config = entry_config(alias)
        if config and needs_syncing_node(alias, config):
            configs_to_check[alias] = config
    # W023 is the system check for the same risk.
    if not configs_to_check or "keyspace.W023" in settings.SILENCED_SYSTEM_CHECKS:
        return ()
    try:
        node = ask_durability(group.endpoints, group.security, timeout_ms)
    except KeyspaceError:
        return ()  # the health of the node reports an outage
    return tuple(
        Risk(
            (node.name,),
            f"The alias {alias!r} needs synced writes, but {node.name} runs with {node.durability!r}, so a "
            f"power cut would lose acknowledged writes. {node.remedy()}",
        )
        for alias, config in configs_to_check.items()
        if not node.protects(config)
    )


def other_warnings(answers: Answers, risks: Sequence[Risk]) -> list[str]:
    """Return the warnings that no risk repeats."""
    messages = " ".join(risk.message for risk in risks)
    warnings = [warning for warning in warnings_of(answers) if warning not in messages]
    if _SEPARATE_STORES not in messages:
        return warnings
    # That risk says the same as the warning about different clusters, in other words.
    repeated = about_clusters(answers.statuses)
    return [warning for warning in warnings if warning not in repeated]


def _statuses_by_id(answers: Answers) -> dict[str, NodeStatus]:
    return {answer.member_id: answer.status for answer in answers.answers if answer.status is not None}


def _node_warning_risks(answers: Answers) -> Iterator[Risk]:
    for status in answers.statuses:
        for message in own_warnings(status):
            yield Risk((status["node"],), message)


# --- Secrets and certificates -------------------------------------------------------------------------------------------


def _secret_rotation_risks(
    answers: Answers, members: list[MemberStatus], group: NodeGroup, timeout_ms: int
) -> Iterator[Risk]:
    """Yield a risk if the members have no secret in common.

    During a rotation, the caller has two secrets, and reaches a member that knows either. So this asks the members
    again, with one secret at a time.
    """
    secrets = secrets_of(group.security.secret or b"")
    if len(secrets) == 1:
        return
    member_ids = {member["id"] for member in members}
    # A silent member is left out, since it would take the whole timeout once more for each secret.
    names_by_endpoint = {
        answer.endpoint: answer.name for answer in answers.answers if answer.status and answer.member_id in member_ids
    }

    def members_that_refuse(secret: bytes) -> list[str]:
        group_with_secret = replace(group, security=Security(secret, group.security.tls))
        new_answers = ask_each(group_with_secret, list(names_by_endpoint), timeout_ms)
        return [
            names_by_endpoint[answer.endpoint]
            for answer in new_answers
            if isinstance(answer.error, AuthenticationFailed)
        ]

    refusing_first, refusing_second = map(members_that_refuse, secrets)
    # If nobody refuses one of the two secrets, the members have that one in common.
    if refusing_first and refusing_second:
        yield Risk(
            (*refusing_first, *refusing_second),
            f"The secret of {', '.join(refusing_first)} differs from that of {', '.join(refusing_second)}, so they cannot "
            "link again. Give all nodes the same secret file, and send them SIGHUP.",
        )


def _client_certificate_risks(tls: Tls | None) -> Iterator[Risk]:
    if tls is None:
        return
    if tls.cert:
        for validity in validity_of(tls.cert):
            if when := validity.ending():
                yield Risk((), f"This client's certificate in {tls.cert} {when}. Replace the file.")
    if tls.ca:
        for validity in _needed_authorities(tls.ca, tls.cert):
            if when := validity.ending():
                yield Risk((), f"This client's CA certificate in {tls.ca} {when}. Change the CA.")


def _needed_authorities(ca: str, cert: str | None) -> list[Validity]:
    """Return the validity of those CAs in a client's bundle whose expiry would surely lock the client out.

    These are the CA that expires last, and any CA that the client's certificate names by its serial number. The bundle
    may also hold expired CAs that nothing uses.
    """
    authorities = certificates_of(ca)
    if not authorities:
        return []
    last_to_expire = max(authorities, key=lambda authority: authority.validity.end_s)
    # A node cannot know that a client's certificate names one version of a CA, so that no renewal can replace it.
    chain = certificates_of(cert) if cert else []
    serial_numbers = {certificate.issuer_serial_number for certificate in chain}
    pinned = [issuer for issuer in issuers_of(chain, authorities) if issuer.serial_number in serial_numbers]
    return [authority.validity for authority in (last_to_expire, *pinned)]


# --- Voters that differ -------------------------------------------------------------------------------------------------


def _differing_setting_risks(answers: Answers, voters: list[MemberStatus]) -> Iterator[Risk]:
    statuses = _statuses_by_id(answers)
    answering = [voter for voter in voters if voter["id"] in statuses]
    by_voter = {voter["name"]: statuses[voter["id"]]["shared_settings"] for voter in answering}
    for word in (*SHARED, "extras"):
        values = {name: reported[word] for name, reported in by_voter.items() if word in reported}
        if len(set(values.values())) > 1:
            yield Risk(tuple(values), f"The voters differ in {word}: {_describe_values(word, values)}. {_advice(word)}")


def _describe_values(word: str, values: dict[str, str]) -> str:
    """Return each value of a setting with the nodes that have it, given the value of each node."""
    nodes_by_value: dict[str, list[str]] = {}
    for name, value in values.items():
        text = f"{value} ({size(int(value))})" if word == "max_bytes" else value
        nodes_by_value.setdefault(text, []).append(name)
    return "; ".join(f"{value} on {', '.join(nodes)}" for value, nodes in nodes_by_value.items())


def _advice(word: str) -> str:
    if word == "extras":
        return (
            "A call fails while the leader lacks its extra. Install the same extras for all voters, and restart them."
        )
    if word in ("tls_ca", "tls_peer_ca"):
        return f"{SHARED[word]} Give all voters the same CAs in that setting."
    return f"{SHARED[word]} Give all voters the same {word}, and restart those that you change."


# --- Too few voters -----------------------------------------------------------------------------------------------------


def _learner_risks(members: list[MemberStatus]) -> Iterator[Risk]:
    """Yield a risk if there are learners that should be promoted, because there is only one voter, or an even number."""
    voters = [member["name"] for member in members if member["role"] == "voter"]
    learners = [member["name"] for member in members if member["role"] == "learner"]
    for message in about_lone_voter(members):
        yield Risk(tuple(voters), message)
    # A replaced voter returns as a learner, which leaves an even number.
    if learners and len(voters) % 2 == 0:
        yield Risk(
            tuple(learners),
            f"With one more voter, the cluster would survive one more failure. Learners do not vote: {', '.join(learners)}. "
            f"If {learners[0]} has the voters' settings, promote it with keyspace_members add {learners[0]}.",
        )


# --- Who reaches whom ---------------------------------------------------------------------------------------------------


def _is_down(voter: MemberStatus, answers: Answers) -> bool:
    return not voter["is_connected"] and voter["id"] not in _statuses_by_id(answers)


def _handshake_risks(answers: Answers, members: list[MemberStatus]) -> Iterator[Risk]:
    """Yield a risk for each member with which the handshake failed. Its links may only work because they are still open."""
    ids = {member["id"] for member in members}
    for answer in answers.answers:
        if answer.member_id in ids and isinstance(answer.error, _HANDSHAKE_ERRORS):
            yield Risk((answer.name,), f"{answer.name} is unreachable from here. {answer.error}")


def _unreachable_voter_risks(answers: Answers, voters: list[MemberStatus], group: NodeGroup) -> Iterator[Risk]:
    """Yield a risk for each voter that has not answered the caller.

    A failed handshake is a risk of its own. A caller behind a load balancer is not expected to reach each voter, so it
    is told only of those that are down.
    """
    errors = {answer.member_id: answer.error for answer in answers.answers}
    for voter in voters:
        name = voter["name"]
        error = errors.get(voter["id"])
        if error is None or isinstance(error, _HANDSHAKE_ERRORS):
            continue
        if _is_down(voter, answers):
            yield Risk((name,), f"{name} is unreachable from here and from the leader. Start it, or replace it.")
        elif not _is_behind_one_address(answers, voters, group):
            yield Risk(
                (name,),
                f"{name} is unreachable from here. Calls would fail while it leads. {without_start_advice(str(error))} "
                "Check its address, its log and the firewall.",
            )


def _is_behind_one_address(answers: Answers, voters: list[MemberStatus], group: NodeGroup) -> bool:
    """Return whether the caller has a single address, such as a load balancer's, and reaches no voter at its own."""
    answering = {str(answer.endpoint) for answer in answers.answers if answer.status is not None}
    advertised = {voter["address"] for voter in voters}
    return len(group.endpoints) == 1 and answering.isdisjoint(advertised)


def _missing_link_risks(answers: Answers, voters: list[MemberStatus]) -> Iterator[Risk]:
    """Yield a risk for each pair of running voters of which one reports that it has no connection to the other."""
    unlinked_pairs = set()
    for member_id, status in _statuses_by_id(answers).items():
        for other in status.get("members") or []:
            if not other["is_connected"]:
                unlinked_pairs.add(frozenset((member_id, other["id"])))
    running = [voter for voter in voters if not _is_down(voter, answers)]
    for first, other in combinations(running, 2):
        if frozenset((first["id"], other["id"])) in unlinked_pairs:
            yield Risk(
                (first["name"], other["name"]),
                f"{first['name']} and {other['name']} have no link, so they cannot vote for each other. "
                "Check the network between them, and their logs.",
            )


def _separate_stores_risk(answers: Answers, group: NodeGroup) -> Risk | None:
    """Return a risk if the addresses of a location lead to more than one cluster or single node."""
    listed = [answer for answer in answers.answers if answer.status and answer.endpoint in group.endpoints]
    answers_by_store: dict[Hashable, list[Answer]] = {}
    for answer in listed:
        answers_by_store.setdefault(_store_identity(answer.facts), []).append(answer)
    if len(answers_by_store) < 2:
        return None
    described = "; ".join(map(_describe_store, answers_by_store.values()))
    return Risk(
        tuple(dict.fromkeys(answer.name for answer in listed)),
        f"{_SEPARATE_STORES}, so workers may read different data: {described}. Find out which one has the site's data. "
        "Then make the other nodes join it, or remove them from LOCATION.",
    )


def _store_identity(status: NodeStatus) -> Hashable:
    """Return a value that is equal for all addresses of one cluster, or of one single node."""
    if status["cluster"] is not None:
        return str(status["cluster"])
    # Single nodes in containers may well have the same name, process id and listening address.
    created_ms = (status["store"] or {}).get("created_ms")
    return status["node"], status["process"], status["address"], created_ms


def _describe_store(answers: list[Answer]) -> str:
    nodes = ", ".join(f"{answer.name} at {answer.endpoint}" for answer in answers)
    cluster = answers[0].facts["cluster"]
    return f"a single node ({nodes})" if cluster is None else f"cluster {cluster} ({nodes})"


def _outdated_location_risks(answers: Answers, members: list[MemberStatus], group: NodeGroup) -> Iterator[Risk]:
    """Yield a risk if ``LOCATION`` has addresses that lead to no member, and at most one address that does."""
    member_ids = {member["id"] for member in members}
    listed = [answer for answer in answers.answers if answer.endpoint in group.endpoints]
    listed_members = [answer.name for answer in listed if answer.member_id in member_ids]
    outdated = [str(answer.endpoint) for answer in listed if answer.member_id not in member_ids]
    if not outdated or len(listed_members) > 1:
        return
    voters = [member for member in members if member["role"] != "learner"]
    addresses = [voter["address"] for voter in voters if voter["address"]]
    entry_point = listed_members[0] if listed_members else "a former member"
    yield Risk(
        tuple(listed_members),
        f"LOCATION lists {', '.join(outdated)}, where no member answers, so new processes find the cluster only through "
        f"{entry_point}. Start any missing node, or list these: {','.join(addresses)}.",
    )
