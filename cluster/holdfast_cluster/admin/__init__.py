"""The operations with which operators inspect and change a cluster; `servicer` declares all of them.

`sql`, `rest` and `workers` build on the operations, and `ui` holds the pages for browsers.
"""
