"""The messages of the client protocol.

A client sends a hello, then requests with ids that it chooses. Each reply contains the id of its
request, and the log index at which the node applied the request. The operations that change the
queue are stored in the log, and are therefore defined in `raftd/protocol/schema/operations.py`.

Read `base.py` and `session.py`, then `encoding.py`, which lists all requests and replies. The other
modules have the messages of one subject each. Other packages import all names from here.
"""

from raftd.protocol.wire.client.attention import (
    AttentionFound,
    AttentionRequest,
    ConcernInfo,
    SymptomInfo,
)
from raftd.protocol.wire.client.backups import (
    BackupJobRequest,
    BackupReply,
    BackupRequest,
    Chunk,
    ChunkRequest,
)
from raftd.protocol.wire.client.base import (
    Done,
    Failed,
    is_authorization_failure,
    is_drain_rejection,
)
from raftd.protocol.wire.client.encoding import (
    VERSION,
    Answer,
    NodeReply,
    Read,
    Request,
    Unknown,
    decode_attached_hello,
    decode_client_hello,
    decode_node_hello,
    decode_request,
    decode_response,
    encode_hello,
    encode_request,
    encode_response,
)
from raftd.protocol.wire.client.jobs import (
    Awaited,
    AwaitedStep,
    CheckpointInfo,
    CheckpointsFound,
    CheckpointsRequest,
    ChildResults,
    ChildResultsRequest,
    Counted,
    CountRequest,
    FailedAttemptInfo,
    FindRequest,
    FinishedInfo,
    JobEvent,
    JobEvents,
    JobEventsRequest,
    JobFound,
    JobInfo,
    JobRequest,
    JobsFound,
    NextRequest,
    ResultFound,
    ResultRequest,
    StepValuesFound,
    StepValuesRequest,
    UniqueRequest,
    Waited,
    WaitReason,
    WaitRequest,
)
from raftd.protocol.wire.client.members import (
    AddMemberRequest,
    Members,
    MembersRequest,
    PromoteMemberRequest,
    RemoveMemberRequest,
    TransferRequest,
)
from raftd.protocol.wire.client.schedules import ScheduleInfo, SchedulesFound, SchedulesRequest
from raftd.protocol.wire.client.session import (
    AttachedHello,
    ClientHello,
    NodeHello,
    OperationRequest,
    PingRequest,
    SessionHello,
)
from raftd.protocol.wire.client.status import (
    Holder,
    NoSpace,
    ScrubRequest,
    ScrubStatus,
    SnapshotFailures,
    SnapshotsRequest,
    Status,
    StatusRequest,
    StopIntent,
    StopIntentRequest,
    VacuumStatus,
)
from raftd.protocol.wire.client.tubes import (
    BlockReason,
    ErrorInfo,
    ErrorsFound,
    ErrorsRequest,
    FiguresFound,
    FiguresRequest,
    GroupInfo,
    GroupsFound,
    GroupsRequest,
    PoliciesFound,
    PoliciesRequest,
    TubeInfo,
    TubeRequest,
    TubesFound,
    TubesRequest,
)
from raftd.protocol.wire.client.users import (
    AuditFound,
    AuditRecord,
    AuditRequest,
    ChangeAccessRequest,
    TokenInfo,
    UserInfo,
    UsersFound,
    UsersRequest,
    WhoAmIRequest,
)
from raftd.protocol.wire.client.workers import WorkerInfo, WorkersFound, WorkersRequest, WorkerState
