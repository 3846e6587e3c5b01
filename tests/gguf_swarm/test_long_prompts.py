"""Interrupted and shared prefills on llama.cpp."""

from tests.client.swarm.session.test_long_prompts import (  # noqa: F401  # collected here with the GGUF target
    caching,
    test_a_copy_succeeds_if_it_runs_before_another_session_truncates_its_prefix,
    test_a_planned_copy_never_gets_the_tokens_of_a_session_that_took_its_prefix_over,
    test_a_prompt_stays_shared_if_its_session_closes_just_before_the_copy,
    test_a_retried_prefill_resumes_where_the_last_one_stopped,
    test_the_prompt_of_an_open_session_is_shared_with_its_caller_only,
)
