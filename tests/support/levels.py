"""The released feature levels whose stored entries or clients the tests imitate."""

POLICIES_LEVEL = 4
ACCESS_LEVEL = 5
ATTEMPTS_LEVEL = 7
BODY_FILES_LEVEL = 8
TRACKING_LEVEL = 8
KEPT_DATA_LEVEL = 9
COMPARISON_LEVEL = 10
