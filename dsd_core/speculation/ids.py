"""Integer id types for vocabulary tokens, tree tokens, draft requests and lanes."""

from typing import NewType

TokenId = NewType("TokenId", int)
"""An index into the target's vocabulary."""

TreeTokenId = NewType("TreeTokenId", int)
"""The id of a token in a session's tree. Ids only increase; 0 is the root, which stands for the empty prefix."""

DraftId = NewType("DraftId", int)
"""The id of a draft request, used to recognise stale responses."""

LaneId = NewType("LaneId", int)
"""The id of a session's lane, in order of opening. Ids are never reused, so messages from a lost lane can be ignored."""

ROOT = TreeTokenId(0)
