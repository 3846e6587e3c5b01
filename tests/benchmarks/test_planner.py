from benchmarks.speculation import planner


async def test_the_planner_is_compared_for_each_load(capsys):
    await planner.main(["--profiles", "dense", "--tokens", "24"])
    assert capsys.readouterr().out.count("dense") == len(planner.LOADS)
