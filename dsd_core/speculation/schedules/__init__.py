"""Speculation policies, which decide when to draft and which drafts to send.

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
