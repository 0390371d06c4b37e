"""Commands that read and write stored data: state, SQL tables and public logs."""
