"""Sends frames to the next stages over long, slow or lossy links.

    outbox --> flow --> pieces --> 8 connections --> reassembly --> inbox
                        (schedule.py, window.py)

One Cubic connection carries 7 Mbit/s at a round trip of 50 ms and 0.1 % loss, so frames are striped over several. A congestion
window above TCP's keeps the queues in gRPC, the kernel and the router short. Frames therefore wait here, where drafts can
overtake prompts.

Start at `schedule.py`, which does the striping and gives the priority of drafts. `window.py` does the congestion control, and
`striped_link.py` the I/O. `dsd_node/stage/outbox.py` feeds them.

Frames are delivered whole and in order, and no session blocks a shared stream (`reassembly.py`).
"""
