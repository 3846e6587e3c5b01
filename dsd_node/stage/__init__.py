"""A pipeline stage: continuous batching, chunked prefill, KV cache allocation and prefix caching.

Start at `session.py`, which receives, schedules and forwards one session's frames, and then read `scheduler.py`, which batches
all sessions' frames into passes. `groups.py` forms micro-batches. `chunked_prefill.py` adds prompts from
each `inbox.py`, the shortest prompt first (`prefill_queue.py`), in the chunks of `chunk_sizes.py`.

`kv_allocator.py` allocates the KV cache, and `prefix_cache.py` and `disk/` keep it until `prefix_evictor.py` needs the memory.
`swaps.py` and `idle_prefixes.py` swap to host memory, and `replay.py` rebuilds recurrent states. `outbox.py` and
`downstream.py` send to the next stage, `verdict_outbox.py` to the client, and `bandwidth.py` measures a link. A stage with the
whole model makes its own frames in `decode_ahead.py`, with the drafts of `draft_sources.py`.

A GPU is idle while a frame travels. So each process first does what the next pass needs, and everything else while a GPU
computes. A stage's node schedules, and its worker process runs llama.cpp:

                  the GPUs wait for this                          this happens meanwhile

    client        Session.step: commit, fill the frame
       | frame                                                    Session.settle: learn, plan, look up; detokenize; HTTP events
    node 1        check the frame, schedule, plan the pass
       | compute
    worker 1      roll back, launch   == pass ==   read the exit
       | hidden states
    node 1        forward the frame
       | frame                                                    update the cost curve
    node 2        check the frame, schedule, plan the pass
       | sample
    worker 2      roll back, launch   == pass ==                  node 2 sends grammar masks, histories and the head's rows
                  sample up to the first rejection
                  == head ==   rank   == head ==   rank           node 2 receives the verdicts, and encodes or sends them
       | drafts
    node 2        send the verdicts with the drafts
       | verdicts                                                 update the cost curve
    client

Each stage makes one request to its worker per pass, and the last one's also samples and drafts
(`dsd_engine/llama_cpp/worker/sampler.py`). Only within a grammar's syntax does the head ask the node for masks. Where the
client pipelines its frames, the verdicts leave before the head has drafted. `tests/gguf_swarm/test_round_cost.py` bounds a
round's calls and messages, and `python -m benchmarks timeline` times its steps.

For a lone session on a LAN, asynchronous scheduling (late inputs) takes the client and the nodes out of the left column
(`late_frames.py`, `worker_links.py`, `dsd_core/speculation/send_ahead.py`):

    worker 2      sample   == head ==   rank   == head ==   rank  the client announces the next frame, and both nodes plan it
       | tokens, on the workers' link
    worker 1      check, roll back, launch   == pass ==           the client gets the drafts, and sends the frame
       | hidden states, on the link
    worker 2      check, roll back, launch   == pass ==           node 1 forwards the frame; each node compares its inputs

A stage passes on a result from late inputs only after the frame has arrived with the same inputs. A worker that waits for them
yields to any other job, so the disk's jobs wait.
"""
