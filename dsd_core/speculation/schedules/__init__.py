"""The schedules of speculation, which decide when to draft and which drafts to send.

`blocking.py` is the schedule of DSD (arXiv 2511.11733): a block of drafts crosses all stages as one frame, and is verified in
one round. `pipelined_trees.py` is the pipelined speculation of DSI (arXiv 2405.14105): the client drafts and sends while
earlier frames are still in flight.

Start at `policy.py`, the interface, and then read those two. `streaming.py` is the default policy, for which `schedule.py`
picks a schedule at each step. `taking_turns.py` and `idle_drafting.py` are for drafting on a stage's device, and `with_head.py`
is for a draft head. `ahead_choice.py` leaves the decoding to a node that has the whole model.

`plan.py` does the planning from costs, which `cost_model.py` measures. `frame_size.py` keeps a frame's size steady where
CUDA graphs make that pay. The safeguards against a wrong plan are `guard.py`, `loss_limit.py`, `replica_account.py` and
`retry.py`.

These changes are tempting, but did harm with the toy model, on emulated stages or in simulation:

    reusing the continuation of a rejected draft   it is correct after 21 to 41 % of misses, and a new draft after 80 %
    distrusting a drafter until its first hit      up to 11 % slower at acceptance rates of 30 to 50 %
    pacing frames by their measured queueing       one straggler slows all later frames: 10 % slower with noisy stages
    drafting half as many tokens                   2 to 15 % slower on GPUs
    trees of one shape, which keep their graphs    7 % slower to 3 % faster: the tip waits for the drafts of that shape
    a fixed draft length in groups                 4 to 13 % slower
    cancelling a refuted pass on a CPU             no harm, but under 2 % faster: the next tip seldom waits for that pass
    two lanes per request by default               8 % faster to 10 % slower, with up to 2.8 times the wasted rows
"""
