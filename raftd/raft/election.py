"""Elections: voting, campaigning and counting votes (§5.2, thesis §9.6).

**Uncertain log tails.** A node whose last log batch was corrupted may have lost entries that it had
acknowledged. Its vote does not count towards an ordinary majority, because the candidate may lack
those entries too. A candidate wins with a majority of votes from voters with an intact log, or with
n - majority + 2 votes from any voters. This suffices because at most one voter's disk is damaged at
a time. A committed entry remains on at least majority - 1 other voters, and at most majority - 2
voters have not voted for the candidate, so at least one vote for the candidate comes from a voter
that has the entry.

**Slow disks.** Storing a vote can take many election timeouts. No timeout estimates that time, so
none remains long when the disks recover. Instead, a node that is storing a term or a vote neither
starts nor supports another election, and a candidate counts votes until the next term begins (R39).
"""

from collections.abc import Callable
from random import Random

from raftd.raft.messages import PreVote, PreVoteReply, RequestVote, RequestVoteReply, TimeoutNow
from raftd.raft.quorum import VoterSets, majority
from raftd.raft.ready import Role
from raftd.raft.state import RaftState

#: Bounds on the election timeout T: the minimum is a multiple of the last election's round-trip
#: time, and the maximum is a multiple of the configured value. If T is too short for the network,
#: no leader stays in contact with a majority.
_MIN_ROUND_TRIPS = 4
_MAX_TIMEOUT_FACTOR = 8


class Tally:
    """The votes in an election or pre-vote. A candidate must win in every voter set."""

    def __init__(self, voter_sets: VoterSets) -> None:
        self._voter_sets = [frozenset(voters) for voters in voter_sets]
        self._certain: set[int] = set()
        self._uncertain: set[int] = set()
        self._rejected: set[int] = set()

    def count(self, voter: int, granted: bool, uncertain: bool = False) -> None:
        """Count the vote of `voter`. Only its first vote counts."""
        if voter in self._certain | self._uncertain | self._rejected:
            return
        if not granted:
            self._rejected.add(voter)
        elif uncertain:
            self._uncertain.add(voter)
        else:
            self._certain.add(voter)

    @property
    def won(self) -> bool:
        return all(self._has_won(voters) for voters in self._voter_sets)

    def _has_won(self, voters: frozenset[int]) -> bool:
        required = majority(voters)
        certain = len(voters & self._certain)
        granted = certain + len(voters & self._uncertain)
        return certain >= required or granted >= len(voters) - required + 2

    @property
    def lost(self) -> bool:
        """Whether the candidate can no longer win."""
        return any(len(voters - self._rejected) < majority(voters) for voters in self._voter_sets)


class Election:
    """The current or next election. `on_won` is called when this node has become the leader."""

    def __init__(self, raft: RaftState, random: Random, on_won: Callable[[], None]) -> None:
        self._raft = raft
        self._random = random
        self._on_won = on_won
        self._pre_votes = self._tally = Tally(raft.membership.voter_sets)
        # Whether this pre-candidate was a candidate in the current term, and may still win it.
        self._awaits_votes = False
        # Log time estimates and wall clock readings reported by the voters.
        self._log_time_estimates_ms: list[int | None] = []
        self._wall_clocks_ms: list[int] = []
        self._pre_votes_requested_tick = 0
        # Tick at which this candidate's own vote became durable and the other votes were requested.
        self._votes_requested_tick = 0
        #: Ticks without contact with a leader before this node campaigns.
        self.timeout_ticks = 0
        self._randomize_timeout()
        if raft.voters == {raft.node}:
            self.timeout_ticks = 1

    # -- timeout ------------------------------------------------------------------------------

    def tick(self) -> None:
        """Start a campaign after the election timeout.

        If this node has won but is still waiting for estimates of log time, become leader after one
        heartbeat interval.
        """
        raft = self._raft
        if (
            raft.role is Role.CANDIDATE
            and self._tally.won
            and raft.tick_count - self._votes_requested_tick >= raft.config.heartbeat_ticks
        ):
            self._become_leader()
        elif raft.elapsed_ticks >= self.timeout_ticks and self._can_campaign:
            self.campaign("no contact with a leader within the election timeout")

    def _adapt_timeout(self, requested_tick: int) -> None:
        """Adapt the election timeout to the duration of a successful election or pre-vote.

        The votes were requested at tick `requested_tick`.
        """
        raft, min_ticks = self._raft, self._raft.config.election_ticks
        ticks_needed = _MIN_ROUND_TRIPS * (raft.tick_count - requested_tick)
        raft.election_ticks = min(max(ticks_needed, min_ticks), _MAX_TIMEOUT_FACTOR * min_ticks)

    def majority_replied(self, elected_tick: int) -> None:
        """Shorten a new leader's timeout: unlike votes, heartbeats do not wait for a disk."""
        ticks = self._raft.election_ticks
        self._adapt_timeout(elected_tick)
        self._raft.election_ticks = min(ticks, self._raft.election_ticks)

    def restart_timeout(self) -> None:
        """Give the election a full timeout from now on, because a vote has been stored (R39)."""
        self._raft.elapsed_ticks = 0

    def _randomize_timeout(self) -> None:
        ticks = self._raft.election_ticks
        self.timeout_ticks = self._random.randrange(ticks, 2 * ticks)

    # -- candidate ----------------------------------------------------------------------------

    @property
    def _can_campaign(self) -> bool:
        """Whether this node may start an election.

        A candidate votes for itself, which requires a working disk. The current term and vote must
        already be durable.
        """
        raft = self._raft
        return (
            raft.writes.is_hard_state_durable
            and not raft.is_disk_stalled
            and not raft.room.is_exhausted
            and not raft.is_installing
            and self._is_promotable
        )

    @property
    def _is_promotable(self) -> bool:
        """Whether this node is a voter in any configuration that may be in effect.

        A node that is being removed may have the only copy of the configuration that removes it, in
        which case no other node can win an election (R27, thesis §4.2.2). Such a node does not
        count its own vote.
        """
        raft = self._raft
        return raft.membership.can_be_voter(raft.node, raft.log.commit_index)

    def campaign(self, reason: str) -> None:
        """Start a pre-vote (PreVote), or an election if this node is the only voter."""
        raft, log = self._raft, self._raft.log
        if raft.is_leader or not self._is_promotable:
            return
        self._randomize_timeout()
        if raft.voters == {raft.node}:
            self._start(reason)
            return
        if raft.role is not Role.PRE_CANDIDATE:
            self._awaits_votes = raft.role is Role.CANDIDATE
        # R6: clear the leader. Otherwise two pre-candidates that know the same leader would reject
        # each other.
        raft.become(Role.PRE_CANDIDATE, 0, reason)
        self._pre_votes = Tally(raft.membership.voter_sets)
        self._pre_votes.count(raft.node, True)
        self._pre_votes_requested_tick = raft.tick_count
        for peer in sorted(raft.voters - {raft.node}):
            raft.send(peer, PreVote(raft.term + 1, log.last_index, log.last_term))

    def _start(self, reason: str, transfer: bool = False) -> None:
        raft, log = self._raft, self._raft.log
        raft.set_vote(raft.term + 1, raft.node)
        self._randomize_timeout()
        raft.become(Role.CANDIDATE, 0, reason)
        self._tally = Tally(raft.membership.voter_sets)
        self._log_time_estimates_ms, self._wall_clocks_ms = [], []
        raft.output.send_after_persist += [
            (peer, RequestVote(raft.term, log.last_index, log.last_term, transfer))
            for peer in sorted(raft.voters - {raft.node})
        ]

    def own_vote_persisted(self) -> None:
        """Count this candidate's vote for itself, which is now durable."""
        self._tally.count(self._raft.node, True, self._raft.uncertain)
        self._votes_requested_tick = self._raft.tick_count
        self._conclude()

    def pre_vote_reply_received(self, sender: int, message: PreVoteReply) -> None:
        raft = self._raft
        if raft.role is not Role.PRE_CANDIDATE or (
            message.granted and message.term != raft.term + 1
        ):
            return
        # A pre-vote counts normally even if the voter has an uncertain log tail, because a
        # pre-vote does not elect a leader.
        self._pre_votes.count(sender, message.granted)
        if self._pre_votes.won:
            # If this is a reply to an earlier request, the calculated timeout is too short. The
            # following election corrects it.
            self._adapt_timeout(self._pre_votes_requested_tick)
            self._start("won the pre-vote")
        elif self._pre_votes.lost:
            raft.become(Role.FOLLOWER, 0, "lost the pre-vote")

    def vote_reply_received(self, sender: int, message: RequestVoteReply) -> None:
        if message.granted and message.term == self._raft.term:
            self._resume_candidacy(sender)
        if self._raft.role is Role.CANDIDATE and message.term == self._raft.term:
            self._tally.count(sender, message.granted, message.uncertain)
            self._log_time_estimates_ms.append(message.clock_ms)
            if message.granted:
                self._wall_clocks_ms.append(message.wall_ms)
            self._conclude()

    def _resume_candidacy(self, voter: int) -> None:
        """Return to the election of this term if a vote arrives during the next pre-vote (R39)."""
        if self._raft.role is Role.PRE_CANDIDATE and self._awaits_votes:
            self._raft.become(Role.CANDIDATE, 0, f"the vote of node {voter} has arrived late")

    def timeout_now_received(self, sender: int, message: TimeoutNow) -> None:
        """Start an election, skipping the pre-vote, which the other voters would ignore (R32)."""
        raft = self._raft
        if message.term == raft.term and raft.leader == sender and self._can_campaign:
            self._start(f"node {sender} is transferring leadership", transfer=True)

    def _conclude(self) -> None:
        """End the election if it is won or lost.

        If the election is won but no log time estimate is available, wait for the remaining
        replies. Fall back to the wall clocks at most one heartbeat interval after requesting the
        votes.
        """
        raft = self._raft
        if self._tally.won:
            estimates = [*self._log_time_estimates_ms, raft.clock_ms()]
            have_all_replied = len(estimates) >= len(raft.voters | {raft.node})
            if have_all_replied or any(estimate is not None for estimate in estimates):
                self._become_leader()
        elif self._tally.lost:
            raft.become(Role.FOLLOWER, 0, "lost the election")

    def _become_leader(self) -> None:
        raft = self._raft
        self._adapt_timeout(self._votes_requested_tick)
        raft.become(Role.LEADER, raft.node, "won the election")
        raft.clock.start_as_leader(
            raft.term,
            raft.log.last_time_ms,
            [*self._log_time_estimates_ms, raft.clock_ms()],
            [*self._wall_clocks_ms, raft.wall_ms],
            raft.now_ms,
        )
        self._on_won()

    # -- voter --------------------------------------------------------------------------------

    def ignores_candidate(self, candidate: int) -> bool:
        """Return whether to ignore messages from `candidate`, including their terms.

        A node in contact with its leader ignores all candidates except the leader itself (R5). A
        node whose removal has been committed is always ignored (R27). Otherwise a node that has
        lost only its own link to the leader, or that no longer receives heartbeats because it was
        removed, could depose a working leader again and again.
        """
        raft = self._raft
        if raft.membership.is_removed(candidate, raft.log.commit_index):
            return True
        return raft.leader not in (0, candidate) and raft.elapsed_ticks < raft.election_ticks

    @property
    def is_storing_vote(self) -> bool:
        """Whether the election of the current term may be waiting for this node's disk.

        A term without a vote counts too. Its candidate asks for votes only after a write of its
        own, and nodes whose timeouts expired meanwhile would all campaign at the same moment.
        """
        return not self._raft.writes.is_hard_state_durable

    def pre_vote_received(self, sender: int, message: PreVote) -> None:
        raft = self._raft
        granted = message.term > raft.term and raft.log.is_up_to_date(
            message.last_log_index, message.last_log_term
        )
        if granted and self.is_storing_vote:
            return  # R39: a refusal could end the pre-vote of the candidate that awaits this vote
        # R4: the term and the vote stay unchanged. Otherwise a pre-candidate that cannot win would
        # still raise the terms of other nodes, and so depose their leader.
        raft.send(sender, PreVoteReply(message.term if granted else raft.term, granted))
        # Pre-votes often cross on busy nodes. If both continued, they would split the vote.
        is_rival = raft.role is Role.PRE_CANDIDATE and not self._awaits_votes
        if granted and is_rival and sender < raft.node:
            raft.become(Role.FOLLOWER, 0, f"node {sender} has started a pre-vote too")

    def request_vote_received(self, sender: int, message: RequestVote) -> None:
        raft = self._raft
        if message.term > raft.term:
            # R3: adopt the term even if the vote is then refused. Otherwise a candidate with a
            # stale log could stay ahead in terms, and refuse its vote to every node that can win.
            raft.adopt_term(message.term, f"node {sender} is a candidate in a higher term")
        granted = (
            message.term == raft.term
            and raft.leader == 0
            and raft.voted_for in (0, sender)
            and raft.log.is_up_to_date(message.last_log_index, message.last_log_term)
        )
        if granted:
            # A pre-candidate votes too: it may have timed out while the sender stored its own vote.
            raft.become(Role.FOLLOWER, 0, f"node {sender} is a candidate")
            raft.elapsed_ticks = 0
            if raft.voted_for == 0:
                raft.voted_for = sender
                raft.writes.is_hard_state_new = True
        output = raft.output
        reply = RequestVoteReply(raft.term, granted, raft.uncertain, raft.clock_ms(), raft.wall_ms)
        # R1: a vote is sent only once it is durable. Otherwise this node could restart, forget the
        # vote, and help to elect a second leader in the same term.
        (output.send_after_persist if granted else output.send_now).append((sender, reply))
