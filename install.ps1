# Installs or upgrades DSD for this user, on Windows. docs/INSTALL.md has the details.
#   powershell -ExecutionPolicy Bypass -File install.ps1 [-Torch | -NoTorch] [-Yes] [CHECKOUT | GIT_URL]
[CmdletBinding()]
param([string]$Source, [switch]$Torch, [switch]$NoTorch, [switch]$Yes)
$ErrorActionPreference = 'Stop'
if (-not $Source) { $Source = $PSScriptRoot }
$scripts, $exe = if ($env:OS -eq 'Windows_NT') { 'Scripts', '.exe' } else { 'bin', '' }
$root, $bin = [IO.Path]::Combine($env:LOCALAPPDATA, 'Programs', 'dsd'), [IO.Path]::Combine($HOME, '.local', 'bin')
$venv, $previous, $work = 'env', 'previous', 'work' | ForEach-Object { Join-Path $root $_ }
$python = [IO.Path]::Combine($venv, $scripts, "python$exe")

# If the program fails, its first and last lines (the step and the cause) become one line.
function Invoke-Step($what, $program, $arguments) {
    if (-not (Get-Command $program -ErrorAction Ignore)) { throw "cannot ${what}: $program is not installed" }
    $ErrorActionPreference = 'Continue'  # Otherwise Windows PowerShell throws at the first line on stderr.
    $lines = @(& $program @arguments 2>&1 | ForEach-Object { "$_" -replace '^[^A-Za-z]*(error: )?' } |
        Where-Object { $_ -and $_ -notmatch '^(hint:|warning:|System\.Management)' })
    if ($LASTEXITCODE) { throw "cannot ${what}: $(($lines[0, -1] | Select-Object -Unique) -join ' ... ')" }
}

function Remove-Tree($path) { if (Test-Path -LiteralPath $path) { Remove-Item -LiteralPath $path -Recurse -Force } }

# Puts the previous install back, also the one that a closed window left aside.
function Restore-Install {
    if (Test-Path -LiteralPath $previous) { Remove-Tree $venv; [IO.Directory]::Move($previous, $venv) }
    try { Remove-Tree $work } catch { Write-Verbose "A virus scanner may hold a file in $work; the next run removes it." }
}

# Installs a Python with uv, and returns its real path. uv itself would go through a junction, which fails over SSH (error 448).
# Python 3.13 is the first with a fine clock on Windows, and the Microsoft Store's Python redirects its writes.
function Install-Python($uv) {
    $env:UV_PYTHON_INSTALL_BIN, $env:UV_PYTHON_INSTALL_REGISTRY = '0', '0'
    $failure = "cannot set up Python: uv has put none into $env:UV_PYTHON_INSTALL_DIR"
    try { Invoke-Step 'set up Python' $uv @('python', 'install', '--quiet', '3.13') }
    catch { $failure = $_ }  # Perhaps only the junction has failed.
    $newest = Get-ChildItem -LiteralPath $env:UV_PYTHON_INSTALL_DIR -ErrorAction Ignore |
        Where-Object Name -Match '^cpython-3\.13\.\d+-' | Sort-Object { [version]$_.Name.Split('-')[1] } | Select-Object -Last 1
    if (-not $newest) { throw $failure }
    $env:UV_PYTHON_INSTALL_DIR = $null  # Otherwise uv recognises its own Python, and returns to the junction.
    Join-Path $newest.FullName $(if ($exe) { 'python.exe' } else { 'bin/python3' })
}

# A running node locks its files. The environment's python.exe is a launcher, so this check's parent is left out too.
$listRunning = @'
import os, psutil, sys
print(*(p.pid for p in psutil.process_iter(['cmdline']) if p.pid not in (os.getpid(), os.getppid())
        and (p.info['cmdline'] or [''])[0].lower().startswith(sys.prefix.lower() + os.sep)))
'@

$saved = @{}
'PATH', 'UV_CACHE_DIR', 'UV_PYTHON_INSTALL_DIR', 'UV_PYTHON_INSTALL_BIN', 'UV_PYTHON_INSTALL_REGISTRY',
    'UV_NO_WRAP', 'UV_INSTALL_DIR', 'UV_NO_MODIFY_PATH', 'UV_TOOL_BIN_DIR' |
    ForEach-Object { $saved[$_] = [Environment]::GetEnvironmentVariable($_) }
$lock = $null
Push-Location
try {
    $null = [IO.Directory]::CreateDirectory($root), [IO.Directory]::CreateDirectory($bin)
    try { $lock = [IO.File]::Open((Join-Path $root 'lock'), 'OpenOrCreate', 'Write', 'None') }
    catch { throw "another installer may be running: $($_.Exception.GetBaseException().Message)" }
    Restore-Install
    $running = try { & $python -I -c $listRunning 2>$null } catch { '' }
    if ($running) { throw "DSD is running (process $running); stop it (dsd down), then run the installer again" }
    $withTorch = $Torch -or (-not $NoTorch -and (Test-Path -LiteralPath ([IO.Path]::Combine($venv, $scripts, "torchrun$exe"))))

    $copy = [IO.Directory]::CreateDirectory((Join-Path $work 'source')).FullName
    $env:PATH += [IO.Path]::PathSeparator + $bin
    if (-not $env:UV_CACHE_DIR) { $env:UV_CACHE_DIR = Join-Path $work 'cache' }
    $env:UV_PYTHON_INSTALL_DIR, $env:UV_NO_WRAP = (Join-Path $root 'python'), '1'
    if (-not (Get-Command uv -ErrorAction Ignore)) {
        Write-Host "Installing uv into $bin ..."
        $env:UV_INSTALL_DIR, $env:UV_NO_MODIFY_PATH = $bin, '1'
        $fetch = 'try { irm https://astral.sh/uv/install.ps1 -ErrorAction Stop | iex } catch { $_.Exception.Message; exit 1 }'
        Invoke-Step 'install uv' 'powershell' @('-NoProfile', '-ExecutionPolicy', 'Bypass', '-Command', $fetch)
    }
    $uv = @(Get-Command uv)[0].Source
    # The build runs on a copy, since setuptools would leave files in the checkout and package deleted ones again.
    if (Test-Path -LiteralPath "$Source/constraints.txt" -ErrorAction Ignore) {
        Get-ChildItem -LiteralPath $Source | Where-Object Name -Match '^(pyproject\.toml|constraints\.txt|README\.md|LICENSE|dsd_.*)$' |
            Copy-Item -Destination $copy -Recurse
        $Source = Convert-Path -LiteralPath $Source
    } else {
        Invoke-Step 'clone the repository' 'git' @('clone', '--quiet', '--depth', '1', '--', ($Source -replace '^git\+'), $copy)
    }

    Set-Location -LiteralPath $copy
    if ($withTorch) {
        Write-Host 'Installing DSD with llama.cpp and PyTorch, which takes several GB for a GPU ...'
        $options = '--torch-backend', $(if ($env:UV_TORCH_BACKEND) { $env:UV_TORCH_BACKEND } else { 'auto' })
    } else {
        Write-Host 'Installing DSD with llama.cpp ...'
        Set-Content 'without-torch.txt' "torch; sys_platform == 'none'", "transformers; sys_platform == 'none'" -Encoding Ascii
        $options = '--overrides', 'without-torch.txt'
    }
    # An environment cannot be moved, so the new one is built in place while the previous one waits aside.
    try { [IO.Directory]::Move([IO.Directory]::CreateDirectory($venv).FullName, $previous) }
    catch { throw "a program is using $venv; stop it, then run the installer again" }
    $interpreter = if ($env:UV_PYTHON) { $env:UV_PYTHON } else { Install-Python $uv }
    Invoke-Step 'set up Python' $uv @('venv', '--quiet', '--no-project', $venv, '--python', $interpreter)
    $options += '--quiet', '--python', $python, '--only-binary', ':all:', '--no-binary', 'dsd', '--constraints', 'constraints.txt'
    Invoke-Step 'install DSD' $uv (@('pip', 'install', '.[gguf,upnp]') + $options)
    Invoke-Step 'start the new version' $python @('-I', '-c', 'import dsd_client.swarm.client, dsd_node.node')
    # This is where the status page finds the repository.
    try { Invoke-Step 'record the source' $python @('-I', '-m', 'dsd_launcher.upgrade.source', $Source, $copy) }
    catch { Write-Verbose "$_" }
    foreach ($name in 'dsd', 'dsd-node', 'dsd-client') {
        # Copied under another name first, so that a full disk cannot truncate a working command.
        [IO.File]::Copy([IO.Path]::Combine($venv, $scripts, "$name$exe"), (Join-Path $work $name))
        Move-Item -LiteralPath (Join-Path $work $name) -Destination (Join-Path $bin "$name$exe") -Force
    }
    [IO.Directory]::Move($previous, (Join-Path $work 'previous'))

    Set-Location -LiteralPath $root
    $ErrorActionPreference = 'Continue'
    & (Join-Path $bin "dsd-node$exe") @(if ($Yes) { 'setup', '--yes' } else { 'setup' })
    if ($LASTEXITCODE) { Write-Host 'DSD is installed and runs on the CPU. To try the GPU again, run: dsd setup' }
    $env:PATH, $env:UV_TOOL_BIN_DIR = $saved['PATH'], $bin
    if ($env:PATH.Split([IO.Path]::PathSeparator) -contains $bin) { Write-Host 'Installed. Next: dsd up smollm2'; exit 0 }
    & $uv tool update-shell 2>&1 | Out-Null
    if ($LASTEXITCODE) { Write-Host "Add $bin to PATH." }
    Write-Host 'Installed. Next, in a new terminal: dsd up smollm2'
    exit 0
} catch {
    [Console]::Error.WriteLine("error: $($_.Exception.GetBaseException().Message)")
    exit 1
} finally {
    Pop-Location
    if ($lock) { Restore-Install; $lock.Dispose() }
    foreach ($name in $saved.Keys) { Set-Item "env:$name" $saved[$name] }
}
