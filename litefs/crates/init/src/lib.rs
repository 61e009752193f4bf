//! `litefs init`: looks at a project, and writes the files that deploy it.
