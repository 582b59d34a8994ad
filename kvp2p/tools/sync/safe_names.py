"""Which keys may become files or environment variables.

Decides: one unsafe key refuses the whole state. To skip it could show half an atomic write.
Keeps true: a writer of keys cannot name a file outside the directory. The writer cannot set a
variable with which common tools run other code, unless `--allow` has exactly its name.
In and out: names in. The functions raise StateRefused.
"""

import re
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase, translate
from typing import Final

from kvp2p.tools.sync.followed_keys import StateRefused

# The names that `sync` needs in its directory. `directory/linked_files.py` shows them.
CURRENT_FOLDER: Final = ".kvp2p"
DATA_LINK: Final = "..data"
OWN_PREFIX: Final = "..kvp2p"
NAME_BYTES_MAX: Final = 255  # of most file systems
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_UNSAFE_VARIABLES: Final = (
    # the loader and the C library
    "LD_* DYLD_* GLIBC_* MALLOC_* GCONV_PATH GETCONF_DIR LOCPATH NLSPATH TZDIR HOSTALIASES",
    "LOCALDOMAIN RES_OPTIONS RESOLV_* TERMINFO* TERMCAP",
    # shells, and where programs look for their files and for other programs
    "PATH HOME PWD TMP TEMP TMPDIR XDG_* SHELL SHELLOPTS BASH* ENV IFS CDPATH FPATH GLOBIGNORE",
    "PS[0-4] PROMPT_COMMAND ZDOTDIR EDITOR VISUAL *PAGER BROWSER LESS* *ASKPASS TAR_OPTIONS",
    # interpreters and their package managers
    "PYTHON* PIP_* UV_* GUNICORN_CMD_ARGS PERL* RUBY* GEM_* BUNDLE_* PHPRC PHP_INI_* LUA_* TCL*",
    "NODE_OPTIONS NODE_PATH NODE_REPL_* NPM_CONFIG_* BUN_* DENO_* ERL_* ELIXIR_* R_PROFILE*",
    "JAVA_* *JAVA_OPTIONS JVM_* CLASSPATH DOTNET_* CORECLR_* COMPLUS_* GODEBUG GOFLAGS",
    "ZSH* FISH_* KSH_* AWKPATH AWKLIBPATH GUILE_* JULIA_* R_ENVIRON* R_LIBS* R_HOME YARN_* PNPM_*",
    "COREPACK_* CONDA_* POETRY_* VIRTUAL_ENV DJANGO_SETTINGS_MODULE FLASK_APP PYTEST_* CELERY_APP",
    "UWSGI_* UVICORN_* SPRING_APPLICATION_JSON SPRING_CONFIG_*",
    # build tools
    "MAKE MAKEFLAGS MAKEFILES MAKEOVERRIDES MAKESHELL GNUMAKEFLAGS MFLAGS CMAKE_* CONFIG_SHELL",
    "CC CXX CPP LD AR AS CFLAGS CXXFLAGS CPPFLAGS LDFLAGS GCC_* COMPILER_PATH CPATH LIBRARY_PATH",
    "VPATH GPATH TARGET_ARCH TARGET_MACH LDLIBS LOADLIBES RM OUTPUT_OPTION DESTDIR JDK_*",
    "PKG_CONFIG* CONFIG_SITE CARGO CARGO_* RUSTC* RUSTFLAGS RUSTUP_*",
    "GOROOT GOPATH GOPROXY GOTOOLCHAIN GOENV CGO_* MAVEN_* GRADLE_* ANT_* SBT_OPTS",
    # tools whose settings can name a program
    "KUBECONFIG DOCKER_* AWS_CONFIG_FILE ANSIBLE_* TF_CLI_* RSYNC_RSH RSYNC_CONNECT_PROG CURL_HOME",
    "*WGETRC NETRC PSQLRC VIMINIT EXINIT SYSTEMD_* SUDO_* CATALINA_* ZIPOPT UNZIP MANOPT TAPE",
    # plug-ins of libraries
    "GIT_* SSH_* GTK_* GDK_* GIO_* GST_* QT_* LIBGL_* KRB5* SASL_PATH OPENSSL_*",
    # proxies, trusted certificates, and the addresses that receive secrets
    "*_PROXY SSL_CERT_* SSLKEYLOGFILE *_CA_BUNDLE NODE_EXTRA_CA_CERTS NODE_TLS_* KVP2P_*",
    "*SSLROOTCERT *_SSL_ROOTS_* NOTIFY_SOCKET LISTEN_FDS LISTEN_PID",
)


def require_paths(names: Collection[str]) -> None:
    """Check that all names can be files below one directory."""
    for name in names:
        if why := why_no_path(name):
            raise StateRefused(f"the key {name!r} cannot be a file: {why}")
        folder = name
        while folder := folder.rpartition("/")[0]:
            if folder in names:
                raise StateRefused(f"{folder!r} cannot be both a file and the folder of {name!r}")


def why_no_path(name: str) -> str:
    """Return why a name is no safe relative path, or ""."""
    if _CONTROL.search(name):
        return "it has a control character"
    for part in name.split("/"):
        if part in ("", ".", ".."):
            return "a part of its path is empty, '.' or '..'"
        is_own = part.lower() == CURRENT_FOLDER or part.lower().startswith((DATA_LINK, OWN_PREFIX))
        if is_own or part.lower() == ".git":  # git runs the programs that .git/config names
            return f"the name {part} is reserved"
        if (size := len(part.encode())) > NAME_BYTES_MAX:
            return f"a part of its path has {size} bytes; the limit is {NAME_BYTES_MAX}"
    return ""


def require_variables(names: Collection[str], allowed: Sequence[str]) -> None:
    """Check that all names may be variables. With patterns in `allowed`, each must match one."""
    patterns = " ".join(_UNSAFE_VARIABLES).split()
    unsafe = re.compile("|".join(map(translate, patterns)), re.IGNORECASE)
    for name in names:
        if not _VARIABLE.fullmatch(name):
            raise StateRefused(
                f"{name!r} cannot be a variable: use letters, digits and _, and no digit first. "
                "--prefix chooses the keys"
            )
        if allowed and not any(fnmatchcase(name, pattern) for pattern in allowed):
            raise StateRefused(f"the variable {name} matches no --allow")
        if unsafe.match(name) and name not in allowed:
            raise StateRefused(
                f"the variable {name} could make the program run or trust foreign code. Delete "
                "the key. If you trust its writers, name all variables with --allow, and this one "
                f"without a pattern: --allow {name}"
            )
