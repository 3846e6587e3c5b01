"""Planning for pipeline parallelism, as pure code: placing layers on peers, and routing sessions through them.

Start at `partition/split_choice.py`. `memory/` plans one machine, `partition/` places the layers, `routes/` picks a request's
pipeline, and `switch/` changes the model. `absence.py` decides between waiting for an absent machine and replacing it.

Each node takes these steps by itself, and all find the same split:

    1. Size. The model's header gives the bytes of each part that can be placed on its own
       (`dsd_engine/llama_cpp/planning/footprint.py`).
    2. Budget. The free memory, `--device` and `--memory` give a budget for each GPU and for host memory
       (`dsd_engine/llama_cpp/planning/machine.py`).
    3. Time. The node times layers with blank weights, before any download (`dsd_node/placement/speed_test.py`).
    4. Plan. For each span that it could hold, the node finds the layout, KV cache and draft head with the best score
       (`memory/stage_plan.py`).
    5. Advertise. Its peer record gets those spans' times and contexts (`dsd_node/placement/serving_plan.py`).
    6. Split. From all records, it computes the fastest pipeline's machines, order and cuts, and claims its part. A node
       without a part joins a further pipeline, or becomes a replica (`partition/split_choice.py`).
    7. Load. It downloads and loads its span. If memory runs out, it tries a smaller plan (`dsd_node/span_loader.py`).
    8. Review. Real passes correct the advertised speed, which can lead to a move (`dsd_node/placement/speed_watch.py`).

`dsd plan` runs the same planner and split for described machines, without loading anything (`dsd_node/forecast/swarm_plan.py`).
`token_rate.py` estimates the speed for both, and `drafter_choice.py` chooses the size of the draft model.
"""
