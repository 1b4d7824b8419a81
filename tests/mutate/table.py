"""The table: which rule, what is changed, and which test has to notice.

A mutation replaces one name of one module or class. What it is replaced with gets the original first.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from . import changes
from .changes import always

ELECTIONS = "tests.node.raft.test_rules_elections"
LOG = "tests.node.raft.test_rules_log"
READS = "tests.node.raft.test_rules_reads"
SIGNS = "tests.node.raft.test_rules_signs"
BACKLOGS = "tests.node.raft.test_rules_backlogs"
MEMBERS = "tests.node.raft.test_rules_members"


@dataclass(frozen=True)
class Mutation:
    """One rule switched off.

    Attributes:
        name: short, for the command line.
        rule: its number in docs/internals/consensus.md.
        target: dotted name of what is replaced, below `django_keyspace.node.raft`.
        make: makes the replacement from the original; for a property, from its getter.
        module: of the test that has to fail.
        what: the rest of that test's name, behind `test_rule_NN_`; for a parametrized one there is a `check_rule_NN_` that
            does one case.
    """

    name: str
    rule: int
    target: str
    make: Callable[[Any], Any]
    module: str
    what: str

    @property
    def caught_by(self) -> str:
        """The test's name."""
        return f"test_rule_{self.rule:02d}_{self.what}"


TABLE = [
    Mutation(
        "send-before-durable",
        1,
        "state.State.awaited_ready_number",
        always(0),
        ELECTIONS,
        "vote_is_sent_only_when_durable",
    ),
    Mutation(
        "ask-before-durable",
        1,
        "state.State.awaited_ready_number",
        always(0),
        ELECTIONS,
        "candidate_requests_votes_once_its_own_is_durable",
    ),
    Mutation(
        "count-own-unwritten-log",
        1,
        "replication.own_match",
        lambda _: lambda state: state.log.last_index,
        ELECTIONS,
        "a_leaders_own_log_counts_when_it_is_durable",
    ),
    Mutation(
        "use-old-terms", 2, "core.Raft._handle_lower_term", always(True), ELECTIONS, "old_messages_change_nothing"
    ),
    Mutation(
        "ignore-higher-terms",
        2,
        "core.Raft._handle_higher_term",
        always(True),
        ELECTIONS,
        "higher_term_makes_the_leader_step_down",
    ),
    Mutation(
        "count-old-pre-votes",
        3,
        "elections.is_for_current_attempt",
        always(True),
        ELECTIONS,
        "pre_votes_of_an_earlier_attempt_do_not_count",
    ),
    Mutation(
        "count-old-votes",
        3,
        "core.Raft._handle_lower_term",
        always(True),
        ELECTIONS,
        "votes_of_an_earlier_term_do_not_count",
    ),
    Mutation(
        "vote-for-anybody", 4, "log.Log.is_up_to_date", always(True), ELECTIONS, "votes_go_only_to_up_to_date_logs"
    ),
    Mutation(
        "no-pre-vote",
        5,
        "elections.needs_pre_vote",
        always(False),
        ELECTIONS,
        "an_isolated_node_does_not_raise_its_term",
    ),
    Mutation(
        "pre-vote-takes-term",
        5,
        "core.Raft._handle_higher_term",
        changes.pre_vote_takes_term,
        ELECTIONS,
        "a_pre_vote_changes_nothing",
    ),
    Mutation(
        "no-check-quorum",
        6,
        "leadership.lost_quorum",
        always(False),
        ELECTIONS,
        "a_leader_that_hears_no_majority_steps_down",
    ),
    Mutation(
        "no-check-quorum-partial", 6, "leadership.lost_quorum", always(False), ELECTIONS, "partial_partition_settles"
    ),
    Mutation(
        "listen-to-candidates",
        6,
        "state.State.hears_leader",
        always(False),
        ELECTIONS,
        "node_with_a_live_leader_ignores_candidates",
    ),
    Mutation(
        "silent-to-lower-terms",
        7,
        "core.Raft._handle_lower_term",
        always(False),
        ELECTIONS,
        "a_longer_log_with_a_lower_term_catches_up",
    ),
    Mutation(
        "one-timeout-for-all",
        8,
        "state.State.reset_timer",
        changes.fixed_timer,
        ELECTIONS,
        "timeouts_are_random_for_each_attempt",
    ),
    Mutation(
        "wait-after-split-votes",
        8,
        "state.State.try_again_soon",
        always(None),
        ELECTIONS,
        "split_votes_are_tried_again_soon",
    ),
    Mutation("take-old-ids", 9, "membership.is_new", always(True), ELECTIONS, "an_id_is_used_once"),
    Mutation(
        "overlook-lost-entries",
        10,
        "log.Log.commit_to",
        changes.believe_the_leader,
        ELECTIONS,
        "a_node_that_lost_entries_stops",
    ),
    Mutation(
        "always-truncate",
        11,
        "log.Log.first_conflict",
        changes.forget_conflicts,
        LOG,
        "late_matching_append_does_not_truncate",
    ),
    Mutation(
        "cut-committed",
        12,
        "log.Log.truncate_from",
        changes.cut_committed,
        LOG,
        "committed_entries_are_never_truncated",
    ),
    Mutation(
        "count-whole-log",
        13,
        "replication.append_missing_entries",
        changes.count_the_whole_log,
        LOG,
        "follower_acknowledges_only_the_matched_prefix",
    ),
    Mutation("commit-old-terms", 14, "replication.may_commit", always(True), LOG, "figure_8"),
    Mutation(
        "commit-unverified",
        15,
        "replication.follower_commit",
        lambda _: lambda message, verified: message.commit,
        LOG,
        "follower_commits_only_entries_the_message_confirmed",
    ),
    Mutation(
        "ack-before-durable",
        16,
        "state.State.awaited_ready_number",
        lambda _: lambda state, message: state.hard_number,
        LOG,
        "an_append_is_acknowledged_when_it_is_durable",
    ),
    Mutation(
        "heartbeats-wait",
        16,
        "state.State.awaited_ready_number",
        lambda _: lambda state, message: max(state.hard_number, state.entries_number),
        LOG,
        "heartbeats_do_not_wait_for_entries",
    ),
    Mutation(
        "confuse-writes",
        16,
        "log.Log.truncate_from",
        changes.write_counts_by_term,
        LOG,
        "sync_of_a_replaced_entry_does_not_acknowledge_its_successor",
    ),
    Mutation("unbounded-proposals", 17, "leadership.has_room", always(True), LOG, "proposals_are_bounded"),
    Mutation(
        "unbounded-sending",
        17,
        "progress.Progress.has_room",
        changes.room_for_everything,
        LOG,
        "inflight_appends_are_bounded",
    ),
    Mutation(
        "no-hints",
        18,
        "log.Log.last_possible_match",
        changes.step_back_one_by_one,
        LOG,
        "a_follower_far_behind_is_found_in_few_rounds",
    ),
    Mutation(
        "repeat-probed-entries",
        18,
        "progress.Progress.has_room",
        changes.repeat_the_entries,
        LOG,
        "a_probe_is_repeated_without_its_entries",
    ),
    Mutation(
        "flood-after-a-lost-probe",
        18,
        "progress.Progress.has_missed_probe",
        always(False),
        LOG,
        "lost_entries_of_a_probe_are_sent_again_as_a_probe",
    ),
    Mutation(
        "read-without-quorum",
        19,
        "reads.confirmed_round",
        lambda _: lambda state: state.round,
        READS,
        "read_waits_for_a_majority_after_it_arrives",
    ),
    Mutation(
        "read-before-own-commit",
        19,
        "state.State.has_committed_in_term",
        lambda _: lambda state: state.is_leader,
        READS,
        "a_new_leader_first_commits_an_entry_of_its_term",
    ),
    Mutation(
        "join-older-round",
        20,
        "reads.begin_due_round",
        changes.join_the_last_round,
        READS,
        "an_answer_from_before_a_pause_confirms_nothing_new",
    ),
    Mutation(
        "vote-after-start",
        21,
        "state.State.started_recently",
        always(False),
        READS,
        "a_node_that_has_just_started_grants_no_vote",
    ),
    Mutation(
        "lone-voter-at-once",
        21,
        "elections.may_campaign_at_once",
        changes.alone_at_once,
        READS,
        "a_lone_voter_waits_for_a_departing_leader",
    ),
    Mutation(
        "age-from-answer",
        22,
        "core.HANDLERS[HeartbeatResponse]",
        changes.date_round_by_its_answer,
        READS,
        "a_leaders_copy_ages_from_the_sending_of_a_round_not_from_its_answer",
    ),
    Mutation(
        "read-while-replaying",
        23,
        "core.Raft.replayed",
        always(True),
        READS,
        "nothing_is_read_before_the_known_commits_are_applied",
    ),
    Mutation(
        "snapshot-drops-tail",
        35,
        "log.Log.matches",
        changes.restart_always,
        LOG,
        "snapshot_contained_in_the_log_keeps_later_entries",
    ),
    Mutation("take-old-snapshot", 36, "replication.is_old", always(False), LOG, "an_older_snapshot_is_refused"),
    Mutation(
        "wait-for-snapshot-for-ever",
        36,
        "progress.Progress.snapshot_failed",
        always(None),
        LOG,
        "stalled_snapshot_is_abandoned",
    ),
    Mutation("no-2015-correction", 39, "leadership.require_changeable", always(None), MEMBERS, "add_and_remove"),
    Mutation("no-2015-correction-adds", 39, "leadership.require_changeable", always(None), MEMBERS, "two_adds"),
    Mutation("no-2015-correction-removes", 39, "leadership.require_changeable", always(None), MEMBERS, "two_removes"),
    Mutation("several-changes", 39, "leadership.require_changeable", always(None), MEMBERS, "one_change_at_a_time"),
    Mutation(
        "keep-truncated-membership",
        39,
        "membership.History.truncate_from",
        changes.keep_the_membership,
        MEMBERS,
        "change_applies_when_logged_and_reverts_on_truncation",
    ),
    Mutation(
        "promote-anybody",
        40,
        "leadership.require_caught_up",
        always(None),
        MEMBERS,
        "members_join_as_learners_and_are_promoted_when_caught_up",
    ),
    Mutation(
        "removed-leader-stays",
        40,
        "replication.retire",
        always(None),
        MEMBERS,
        "a_removed_leader_leads_until_its_removal_is_applied",
    ),
    Mutation(
        "leave-without-announcing",
        40,
        "replication.send_commits",
        always(None),
        MEMBERS,
        "a_removed_leader_leads_until_its_removal_is_applied",
    ),
    Mutation(
        "removed-nodes-disturb",
        40,
        "state.State.hears_leader",
        always(False),
        MEMBERS,
        "removed_nodes_do_not_disrupt_the_cluster",
    ),
    Mutation(
        "remove-the-quorum",
        41,
        "leadership.require_live_majority",
        always(None),
        MEMBERS,
        "the_quorum_cannot_be_removed",
    ),
    Mutation(
        "go-on-after-failed-write", 42, "core.Raft.fail", always(None), MEMBERS, "core_stops_after_a_failed_write"
    ),
    Mutation(
        "lead-without-room",
        43,
        "elections.may_campaign",
        always(True),
        MEMBERS,
        "node_with_a_full_disk_follows_but_does_not_lead",
    ),
    Mutation(
        "lead-with-stuck-disk",
        47,
        "slow_disks.is_stuck",
        always(False),
        MEMBERS,
        "a_leader_whose_disk_is_stuck_steps_down",
    ),
    Mutation(
        "lead-after-sleep",
        49,
        "leadership.lost_quorum",
        always(False),
        READS,
        "leader_steps_down_after_a_long_pause",
    ),
    Mutation(
        "overlook-two-leaders",
        52,
        "replication.follow",
        always(None),
        MEMBERS,
        "a_broken_invariant_stops_the_core_and_says_where",
    ),
    Mutation(
        "hand-over-unprepared",
        53,
        "leadership.transfer",
        changes.hand_over_unprepared,
        MEMBERS,
        "leadership_is_handed_over",
    ),
    Mutation(
        "hand-over-unanswered",
        53,
        "replication.has_answered_writes",
        always(True),
        MEMBERS,
        "leader_applies_its_whole_log_before_it_hands_over",
    ),
    Mutation("ignore-signs", 54, "signs.on_sign", always(None), SIGNS, "follower_of_a_busy_leader_ignores_candidates"),
    Mutation(
        "follow-for-ever",
        54,
        "signs.is_within_busy_limit",
        always(True),
        SIGNS,
        "follower_waits_for_a_busy_leader_for_a_bounded_time",
    ),
    Mutation(
        "lead-for-ever",
        54,
        "signs.is_within_busy_limit",
        always(True),
        SIGNS,
        "leader_waits_for_a_busy_follower_for_a_bounded_time",
    ),
    Mutation(
        "any-sign-counts",
        54,
        "signs.knows_same_leader",
        always(True),
        SIGNS,
        "sign_of_another_term_or_leader_is_ignored",
    ),
    Mutation(
        "sign-answers-round",
        55,
        "signs.on_sign",
        changes.sign_answers_round,
        SIGNS,
        "signs_confirm_no_read",
    ),
    Mutation(
        "campaign-with-a-backlog",
        56,
        "backlogs.campaign_delay_ticks",
        always(0),
        BACKLOGS,
        "voter_with_a_backlog_campaigns_one_timeout_later",
    ),
    Mutation(
        "never-campaign-with-a-backlog",
        56,
        "backlogs.campaign_delay_ticks",
        always(10**9),
        BACKLOGS,
        "voter_with_a_backlog_campaigns_one_timeout_later",
    ),
    Mutation(
        "hide-the-backlog",
        57,
        "backlogs.report_if_behind",
        always(None),
        BACKLOGS,
        "follower_reports_only_in_reply_to_a_heartbeat",
    ),
    Mutation(
        "hand-over-to-a-backlog",
        57,
        "backlogs.is_behind",
        always(False),
        BACKLOGS,
        "voter_that_is_behind_is_the_last_choice_of_successor",
    ),
    Mutation(
        "never-give-way", 58, "backlogs.must_give_way", always(False), BACKLOGS, "leader_with_a_backlog_gives_way"
    ),
    Mutation(
        "always-give-way",
        58,
        "backlogs.must_give_way",
        always(True),
        BACKLOGS,
        "leader_does_not_give_way_for_its_own_entries",
    ),
    Mutation(
        "give-way-to-a-backlog",
        58,
        "backlogs.can_serve_at_once",
        always(True),
        BACKLOGS,
        "leader_stays_while_all_voters_are_behind",
    ),
]
