"""`python -m kvp2p`: the same program as the command `kvp2p`."""

from kvp2p.cli.main import main

if __name__ == "__main__":
    main()
