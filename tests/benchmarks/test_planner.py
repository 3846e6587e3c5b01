from benchmarks.speculation import planner, simulated


async def test_the_planner_is_compared_for_each_load(capsys):
    await planner.main(["--profiles", "dense", "--tokens", "24"])
    assert capsys.readouterr().out.count("dense") == len(planner.LOADS)


async def test_a_second_lane_is_simulated_for_each_pipeline(capsys):
    await simulated.main(["--lanes", "2", "--acceptance", "0.7", "--tokens", "8"])
    assert capsys.readouterr().out.count("N=") == len(simulated.CELLS)
