using System;
using System.Diagnostics;
using System.Globalization;
using System.Net.Sockets;

namespace Kvorum
{
    /// <summary>Shares a socket with a process that starts before this is disposed.</summary>
    internal sealed class SharedSocket : IDisposable
    {
        private readonly Socket socket;
        // Outside Windows, a socket is shared by a descriptor that the process inherits.
        private readonly int inheritable;

        internal SharedSocket(Socket socket)
        {
            this.socket = socket;
            if (!Native.IsWindows)
            {
                inheritable = Native.Duplicate(socket.Handle.ToInt32());
            }
        }

        /// <summary>The line that <c>--shared-listener</c> expects.</summary>
        internal string DescribeFor(Process process) => Native.IsWindows
            ? BitConverter.ToString(Native.DuplicateSocket(socket.Handle, process.Id)).Replace("-", "")
            : inheritable.ToString(CultureInfo.InvariantCulture);

        public void Dispose()
        {
            if (!Native.IsWindows)
            {
                Native.Close(inheritable);
            }
        }
    }
}
