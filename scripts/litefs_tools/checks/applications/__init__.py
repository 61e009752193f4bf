"""The parts of scripts/check-applications.

| module | job |
|---|---|
| `cli` | the command line, and what must hold |
| `application`, `catalog` | what the check knows of an application; the list of them |
| `browser` | an HTTP client with cookies, which times each request |
| `cluster` | one `litefs dev` around a project |
| `visit` | the visitors, the kill and the limit on time |
| `rate` | a page's rate with and without write forwarding |
| all others | one application each |
"""
